# Confirmed jobs: a web tier and workers without storage, and three keepers that confirm each job.
# Requires cert-manager and csi-driver 0.11 or newer.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  # For the issuer, the headless Service and the NetworkPolicy.
  - ../cert-manager
  - ../keepers/cert-manager
  - web.yaml
  - billing.yaml
  - service.yaml
  - disruption.yaml
patches:
  - path: remove-statefulset.yaml
  - path: remove-budget.yaml
  - path: keepers.yaml
    target: {kind: StatefulSet, name: keeper}
configMapGenerator:
  - name: web
    files: [web.py, shop.py]
  - name: billing
    files: [billing.py, shop.py]
