apiVersion: v1
kind: ServiceAccount
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
