# The DNS names for PLUMTREE_SEEDS. "plumtree" resolves to all pods, and StatefulSet pods also get
# names such as plumtree-0.plumtree. The Service is headless because each pod is a distinct member
# and must not be load balanced.
apiVersion: v1
kind: Service
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  clusterIP: None
  # Pods must find each other to become ready, so their names must resolve before then.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: plumtree
  ports:
    - name: quic
      port: 7946
      protocol: UDP
      targetPort: quic
