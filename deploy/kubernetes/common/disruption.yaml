# Evict one pod at a time. There is no quorum to protect; this preserves copies of messages and
# paths between the remaining nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
