# A durable queue group: stateless workers, and the StatefulSet as the keeper of their messages.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../cert-manager
  - deployment.yaml
  - disruption.yaml
patches:
  - path: keepers.yaml
configMapGenerator:
  - name: billing
    files: [billing.py]
