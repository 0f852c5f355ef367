# A durable queue group: stateless workers, three named keepers, and the StatefulSet "plumtree",
# whose pods keep the jobs that they publish.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../cert-manager
  - ../keepers/cert-manager
  - deployment.yaml
  - disruption.yaml
patches:
  - path: keepers.yaml
configMapGenerator:
  - name: billing
    files: [billing.py]
