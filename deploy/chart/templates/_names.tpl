{{- define "quotum.name" -}}
{{- .Values.fullnameOverride | default .Release.Name | trunc 48 | trimSuffix "-" -}}
{{- end -}}

{{/* The kind of the workload. Only a StatefulSet gives each pod a volume that outlives it. */}}
{{- define "quotum.kind" -}}
{{- if (.Values.persistence).enabled -}}StatefulSet{{- else -}}Deployment{{- end -}}
{{- end -}}

{{/*
The chart's name is its alias in a parent chart, which separates two fleets in one release. Selectors are immutable, so
the alias applies only with fullnameOverride, which two fleets need anyway.
*/}}
{{- define "quotum.application" -}}
{{- if .Values.fullnameOverride }}{{ .Chart.Name }}{{ else }}quotum{{ end -}}
{{- end -}}

{{- define "quotum.identity" -}}
app.kubernetes.io/name: {{ include "quotum.application" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* The labels of every object. Never use them in a selector, because commonLabels can change. */}}
{{- define "quotum.labels" -}}
{{ include "quotum.identity" . }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The labels that select this fleet's pods. */}}
{{- define "quotum.selector" -}}
{{- if .Values.embedded.enabled -}}
{{- toYaml .Values.embedded.podLabels -}}
{{- else -}}
{{- include "quotum.identity" . -}}
{{- end -}}
{{- end -}}

{{- define "quotum.secret.gossip" -}}
{{- .Values.gossip.existingSecret -}}
{{- end -}}
{{- define "quotum.secret.proxy" -}}
{{- .Values.proxy.existingSecret -}}
{{- end -}}
{{- define "quotum.secret.upstream" -}}
{{- .Values.upstream.existingSecret | default (printf "%s-upstream" (include "quotum.name" .)) -}}
{{- end -}}
{{- define "quotum.secret.callers" -}}
{{- .Values.callers.existingSecret -}}
{{- end -}}
{{- define "quotum.secret.metrics" -}}
{{- .Values.monitoring.existingSecret | default (printf "%s-metrics" (include "quotum.name" .)) -}}
{{- end -}}
{{- define "quotum.secret.tls" -}}
{{- (.Values.tls).existingSecret | default (printf "%s-tls" (include "quotum.name" .)) -}}
{{- end -}}

{{/* An API server lists only its own cluster's pods, so several sites need DNS. */}}
{{- define "quotum.discovery" -}}
{{- .Values.discovery | default (empty .Values.gossip.otherSites | ternary "kubernetes" "dns") -}}
{{- end -}}

{{/* The names that pods use for peer discovery: this release's, then those of the other sites. */}}
{{- define "quotum.seeds" -}}
{{ include "quotum.name" . }}-headless:7946
{{- range .Values.gossip.otherSites }},{{ .seed }}{{ end }}
{{- end -}}

{{/* The label selector in the format of QUOTUM_PODS. */}}
{{- define "quotum.pods" -}}
{{- $pairs := list -}}
{{- range $name, $value := include "quotum.selector" . | fromYaml -}}
{{- $pairs = append $pairs (printf "%s=%s" $name $value) -}}
{{- end -}}
{{- join "," $pairs -}}
{{- end -}}
