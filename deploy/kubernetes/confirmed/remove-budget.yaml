# This budget would match the pods of both Deployments, and Kubernetes refuses to evict a pod that
# matches two budgets. It has its own file because some Kustomize releases crash on a patch with
# several deletions.
$patch: delete
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: plumtree
