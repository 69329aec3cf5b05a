apiVersion: v1
kind: ServiceAccount
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
