# cert-manager's CSI driver generates each pod's key on the pod's machine, and renews the
# certificate while the pod runs. Requires cert-manager and csi-driver 0.11 or newer.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
  - issuer.yaml
patches:
  - path: identity.yaml
