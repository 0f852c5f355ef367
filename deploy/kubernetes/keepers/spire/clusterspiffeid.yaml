# All keepers have one identity, so that they can copy jobs from each other.
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata:
  name: plumtree-keeper
spec:
  # The class and the hint must match those in ../../spire/clusterspiffeid.yaml.
  className: spire-mgmt-spire
  hint: plumtree
  spiffeIDTemplate: spiffe://{{ .TrustDomain }}/{{ .PodMeta.Namespace }}/node/keeper
  podSelector:
    matchLabels:
      app.kubernetes.io/name: plumtree-keeper
