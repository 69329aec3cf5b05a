{{- /* `helm rollback` restores these Secrets, so none of them may hold a key that lets someone in. */ -}}
{{- if not .Values.embedded.enabled }}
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
