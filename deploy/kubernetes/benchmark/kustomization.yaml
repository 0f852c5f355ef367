# A multi-machine benchmark. Requires the CA from ../cert-manager in the same namespace. See
# deploy/README.md for how to run it and merge the results.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - job.yaml
