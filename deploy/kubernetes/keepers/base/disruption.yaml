# Evict one keeper at a time, so that the other two can still confirm jobs.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keeper
  labels:
    app.kubernetes.io/name: plumtree-keeper
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree-keeper
