# Adds keepers to ../../spire, and uses its ConfigMap. Set SPIRE's class in clusterspiffeid.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
  - clusterspiffeid.yaml
patches:
  - path: identity.yaml
