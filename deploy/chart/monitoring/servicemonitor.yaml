apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: quotum
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/component: directory
  endpoints:
    - port: admin
      path: /metrics
      interval: 15s
      authorization:
        credentials: { name: quotum-metrics, key: key }
