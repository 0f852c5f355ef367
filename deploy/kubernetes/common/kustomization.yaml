# Resources shared by the StatefulSet and the Deployment.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - disruption.yaml
  - network.yaml
