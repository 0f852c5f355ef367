# The base of all keeper variants. It has no "identity" volume, so do not apply it directly.
# Use ../cert-manager, ../secrets or ../spire.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - disruption.yaml
  - network.yaml
  - statefulset.yaml
