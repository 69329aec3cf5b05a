{{- if eq (include "quotum.discovery" .) "kubernetes" }}
{{- if and .Values.embedded.enabled (not .Values.embedded.serviceAccountName) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
---
{{- end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["list", "watch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "quotum.name" . }}
subjects:
  - kind: ServiceAccount
    {{- if .Values.embedded.enabled }}
    name: {{ .Values.embedded.serviceAccountName | default (include "quotum.name" .) | quote }}
    {{- else }}
    name: {{ with (.Values.serviceAccount).existing }}{{ quote . }}{{ else }}{{ include "quotum.name" . }}{{ end }}
    {{- end }}
{{- end }}
