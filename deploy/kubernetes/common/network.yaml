# Mutual TLS already rejects unauthorized peers; this policy also blocks their packets. It has no
# effect unless the network plugin enforces policies. Kubelet probes are always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: plumtree
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: plumtree
      ports:
        - port: 7946
          protocol: UDP
    # Metrics scraping. Adjust these labels to match your Prometheus.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
          podSelector:
            matchLabels:
              app.kubernetes.io/name: prometheus
      ports:
        - port: 9464
          protocol: TCP
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: plumtree
      ports:
        - port: 7946
          protocol: UDP
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kube-system
          podSelector:
            matchLabels:
              k8s-app: kube-dns
      ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
