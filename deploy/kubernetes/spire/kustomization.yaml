# spiffe-helper writes certificates from SPIRE to an in-memory volume and renews them. Requires
# SPIRE with its controller manager and CSI driver. Set its class in clusterspiffeid.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
  - clusterspiffeid.yaml
  - helper.yaml
patches:
  - path: identity.yaml
