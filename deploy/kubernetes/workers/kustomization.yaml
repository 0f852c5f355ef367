# Jobs on the publishers' disks: stateless workers, and the StatefulSet "plumtree", whose pods keep
# the jobs that they publish. The three keepers confirm nothing until you add a publisher with the
# identity /NAMESPACE/node/web. See ../confirmed for a variant that has one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../cert-manager
  - ../keepers/cert-manager
  - deployment.yaml
  - disruption.yaml
patches:
  - path: publishers.yaml
configMapGenerator:
  - name: billing
    files: [billing.py]
