# An example autoscaler, which `kubectl apply -k deploy/` does not include. More pods add CPU and connections,
# but do not change any limit. Scaling down is slow on purpose, because each pod drains before it exits.
# It uses autoscaling/v1, which every cluster supports. With persistent volumes, change the target's kind to StatefulSet.
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: quotum
  minReplicas: 3
  maxReplicas: 10
  targetCPUUtilizationPercentage: 70
