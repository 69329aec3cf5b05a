# Scrapes the pods of LiteLLM's chart that run the callback and have opened its admin port: docs/litellm.md.
# The chart declares only the port `http`, so this replaces its number. A pod with a port named quotum-admin, such as one
# with a sidecar, must not have this label, because the PodMonitor quotum already scrapes it.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quotum-litellm
spec:
  selector:
    matchLabels:
      quotum-metrics: callback
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      authorization:
        credentials: { name: quotum-metrics, key: key }
      relabelings:
        - sourceLabels: [__address__]
          regex: '(.+):\d+'
          targetLabel: __address__
          replacement: "${1}:9090"
