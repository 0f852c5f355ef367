# The DNS name "keeper", for PLUMTREE_SEEDS. It resolves to all keepers.
apiVersion: v1
kind: Service
metadata:
  name: keeper
  labels:
    app.kubernetes.io/name: plumtree-keeper
spec:
  clusterIP: None
  # Pods must find each other to become ready, so their names must resolve before then.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: plumtree-keeper
  ports:
    - name: quic
      port: 7946
      protocol: UDP
      targetPort: quic
