{{- /* The same files as kubectl apply -k deploy/monitoring, under this release's names. */}}
{{- if .Values.monitoring.enabled }}
{{- $monitor := .Values.embedded.enabled | ternary "monitoring/podmonitor.yaml" "monitoring/servicemonitor.yaml" }}
{{- range list $monitor "monitoring/prometheusrule.yaml" }}
{{- $object := $.Files.Get . | fromYaml }}
{{- $labels := include "quotum.identity" $ | fromYaml }}
{{- $_ := set $object "metadata" (dict "name" (include "quotum.name" $) "labels" (merge (deepCopy $labels) $.Values.monitoring.labels ($.Values.commonLabels | default dict))) }}
{{- if eq $object.kind "ServiceMonitor" }}
{{- $_ := set $object.spec.selector "matchLabels" (merge (dict "app.kubernetes.io/component" "directory") $labels) }}
{{- else if eq $object.kind "PodMonitor" }}
{{- $_ := set $object.spec.selector "matchLabels" $.Values.embedded.podLabels }}
{{- end }}
{{- /* The Prometheus operator ignores a monitor whose Secret is missing, so name only a Secret that the user has named. */}}
{{- range $object.spec.endpoints | default $object.spec.podMetricsEndpoints }}
{{- if $.Values.monitoring.existingSecret }}
{{- $_ := set .authorization.credentials "name" $.Values.monitoring.existingSecret }}
{{- else }}
{{- $_ := unset . "authorization" }}
{{- end }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quotum.name" . }}-dashboard
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  quotum.json: |
    {{- .Files.Get "monitoring/dashboard.json" | trimSuffix "\n" | nindent 4 }}
{{- end }}
