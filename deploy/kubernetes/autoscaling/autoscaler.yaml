# Scales on the CPU that your service uses. Every node receives every broadcast, so adding pods does
# not reduce the messaging load per pod.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: plumtree
  minReplicas: 3
  maxReplicas: 10
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
  behavior:
    scaleDown:
      # Scale down gradually, so that departing pods can flush their messages to the rest.
      policies:
        - type: Pods
          value: 2
          periodSeconds: 60
