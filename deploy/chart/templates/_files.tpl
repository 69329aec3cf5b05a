{{/*
The proxy's configuration and the optional files that go with it. A `has` template renders "true" or nothing.
The parentheses in (.Values.tls) allow for `helm upgrade --reuse-values` from a release without these values.
*/}}
{{- define "quotum.config" -}}
{{- .Values.config | default (.Files.Get "quotum.yaml") -}}
{{- end -}}

{{/* Takes the context and a path. True if the configuration has the path outside a comment. */}}
{{- define "quotum.config.has" -}}
{{- if regexMatch (printf `(?m)^[^#\n]*%s` (regexQuoteMeta (last .))) (include "quotum.config" (first .)) }}true{{ end -}}
{{- end -}}

{{- define "quotum.has.tls" -}}
{{- if or (.Values.tls).certificate (.Values.tls).key (.Values.tls).existingSecret }}true{{ end -}}
{{- end -}}

{{/* The names of the Secrets that a pod needs to start, each mounted at /etc/quotum/NAME, separated by spaces. */}}
{{- define "quotum.mounted" -}}
gossip
{{- if .Values.proxy.existingSecret }} proxy{{ end -}}
{{- if .Values.callers.existingSecret }} callers{{ end -}}
{{- if include "quotum.has.tls" . }} tls{{ end -}}
{{- end -}}
