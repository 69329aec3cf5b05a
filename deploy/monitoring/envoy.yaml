# Scrapes the pods of deploy/envoy. The rate limit service has no metrics of teams, so its monitors send no key.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quotum-ratelimit
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ratelimit
  podMetricsEndpoints:
    - port: admin
      path: /metrics
      interval: 15s
---
# Scrapes the pods that Envoy Gateway starts. They do not declare the admin port, so it replaces the discovered one.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quotum-envoy-gateway
spec:
  selector:
    matchLabels:
      quotum-fleet: envoy-ratelimit
  podMetricsEndpoints:
    - path: /metrics
      interval: 15s
      relabelings:
        - sourceLabels: [__address__]
          regex: '(.+?)(?::\d+)?'
          targetLabel: __address__
          replacement: "${1}:9090"
