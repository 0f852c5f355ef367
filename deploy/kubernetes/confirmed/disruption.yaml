# Each Deployment has its own budget, so that a worker that is fetching its backlog does not block
# the eviction of a web pod.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: web
  labels:
    app.kubernetes.io/name: plumtree
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
      app.kubernetes.io/component: web
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: billing
  labels:
    app.kubernetes.io/name: plumtree
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
      app.kubernetes.io/component: billing
