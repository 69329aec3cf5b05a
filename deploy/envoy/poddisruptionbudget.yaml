# A drain evicts one pod at a time, so that each has a peer to hand its rights to.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: ratelimit
