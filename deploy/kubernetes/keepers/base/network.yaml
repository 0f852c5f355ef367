# Like ../../common/network.yaml, but for the keepers and the other members together. Policies are
# additive, so this one also opens the other members to the keepers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: keeper
  labels:
    app.kubernetes.io/name: plumtree-keeper
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [plumtree, plumtree-keeper]}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [plumtree, plumtree-keeper]}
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
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [plumtree, plumtree-keeper]}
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
