# Scrapes sidecars, and other pods of the fleet that name their admin port quotum-admin.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  selector:
    matchLabels:
      quotum-fleet: quotum
  podMetricsEndpoints:
    - port: quotum-admin
      path: /metrics
      interval: 15s
      authorization:
        credentials: { name: quotum-metrics, key: key }
