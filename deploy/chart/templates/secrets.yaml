{{- if not .Values.gossip.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quotum.secret.gossip" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
type: Opaque
data:
  gossip.key: {{ include "quotum.gossip.file" . }}
{{- end }}
{{- if not .Values.embedded.enabled }}
{{- if and (include "quotum.has.credentials" .) (not .Values.proxy.existingSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quotum.secret.proxy" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
type: Opaque
data:
  credentials: {{ required "proxy.credentials or proxy.existingSecret is required. It holds the API keys of operators, one per line. Install with --set proxy.credentials=$(openssl rand -hex 24)" .Values.proxy.credentials | b64enc }}
{{- end }}
{{- if (.Values.callers).file }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quotum.secret.callers" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
type: Opaque
data:
  callers.yaml: {{ .Values.callers.file | b64enc }}
{{- end }}
{{- if and (include "quotum.has.tls" .) (not (.Values.tls).existingSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quotum.secret.tls" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ required "tls.key is set without tls.certificate. Set both." .Values.tls.certificate | b64enc }}
  tls.key: {{ required "tls.certificate is set without tls.key. Set both." .Values.tls.key | b64enc }}
{{- end }}
{{- if and .Values.upstream.env (not .Values.upstream.existingSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quotum.secret.upstream" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
type: Opaque
data:
  {{- range $name, $value := .Values.upstream.env }}
  {{ $name }}: {{ $value | b64enc }}
  {{- end }}
{{- end }}
{{- end }}
