# Used through deploy/monitoring; the chart reads the same files.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - servicemonitor.yaml
  - podmonitor.yaml
  - prometheusrule.yaml
configMapGenerator:
  - name: quotum-dashboard
    files:
      - quotum.json=dashboard.json
    options:
      labels:
        app.kubernetes.io/name: quotum
        app.kubernetes.io/instance: quotum
        grafana_dashboard: "1"
generatorOptions:
  disableNameSuffixHash: true
