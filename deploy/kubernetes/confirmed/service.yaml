# The HTTP API. It has no authentication, so the NetworkPolicy blocks this port until you open it
# for your clients (see deploy/README.md).
apiVersion: v1
kind: Service
metadata:
  name: web
  labels:
    app.kubernetes.io/name: plumtree
spec:
  selector:
    app.kubernetes.io/name: plumtree
    app.kubernetes.io/component: web
  ports:
    - name: api
      port: 8000
      protocol: TCP
      targetPort: api
