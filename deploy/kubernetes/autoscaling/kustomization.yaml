# An autoscaled Deployment whose pods share one certificate. Create its Secret first, as described
# in deploy/README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../common
  - deployment.yaml
  - autoscaler.yaml
