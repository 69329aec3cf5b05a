# A node drain evicts one pod at a time, so that each has a peer to transfer its quota to.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: quotum
      app.kubernetes.io/instance: quotum
