# Adds keepers to ../../secrets or ../../autoscaling. Create the Secret "keeper" first, with either
# `../../secrets/certificates.sh ca keeper` (a local CA) or certificate.yaml (cert-manager).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
patches:
  - path: identity.yaml
