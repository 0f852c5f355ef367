# The Deployments "web" and "billing" replace this StatefulSet.
$patch: delete
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plumtree
