# kubectl apply -k deploy/monitoring
#
# Creates a ServiceMonitor, the alert rules and a Grafana dashboard. Requires the Prometheus operator, and a
# Grafana that loads ConfigMaps with the label grafana_dashboard.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../chart/monitoring
