# One Secret per pod, for clusters without cert-manager's CSI driver. Create the Secrets first, with
# either certificates.sh (a local CA) or certificates.yaml (cert-manager).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
patches:
  - path: identity.yaml
