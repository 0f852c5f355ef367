# Adds keepers to ../../cert-manager, and uses its issuer.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
patches:
  - path: identity.yaml
