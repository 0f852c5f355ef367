# One identity per pod. The usual identity per service account (/ns/NAMESPACE/sa/ACCOUNT) requires
# PLUMTREE_INSTANCE. Without it, the older of two nodes with the same identity stops.
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata:
  name: plumtree
spec:
  # SPIRE ignores resources of other classes. This value matches
  # `helm install -n spire-mgmt spire`. To find yours, run:
  # kubectl get clusterspiffeids -o custom-columns=NAME:.metadata.name,CLASS:.spec.className
  className: spire-mgmt-spire
  # Tells spiffe-helper which identity to use if the pod has several.
  hint: plumtree
  spiffeIDTemplate: spiffe://{{ .TrustDomain }}/{{ .PodMeta.Namespace }}/node/{{ .PodMeta.Name }}
  podSelector:
    matchLabels:
      app.kubernetes.io/name: plumtree
