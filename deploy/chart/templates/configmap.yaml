apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quotum.name" . }}{{ if .Values.embedded.enabled }}-env{{ end }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
data:
  {{- if .Values.embedded.enabled }}
  QUOTUM_CLUSTER: {{ .Values.gossip.cluster | quote }}
  QUOTUM_SEEDS: {{ include "quotum.seeds" . }}
  QUOTUM_GOSSIP_KEY_FILE: /etc/quotum/gossip/gossip.key
  {{- with .Values.preset }}
  QUOTUM_PRESET: {{ . }}
  {{- end }}
  {{- with .Values.gossip.lostPods }}
  QUOTUM_LOST_PODS: {{ . }}
  {{- end }}
  {{- if eq (include "quotum.discovery" .) "kubernetes" }}
  QUOTUM_PODS: {{ include "quotum.pods" . | quote }}
  {{- end }}
  {{- else }}
  quotum.yaml: |
    {{- include "quotum.config" . | trimSuffix "\n" | nindent 4 }}
  {{- end }}
