{{- /*
A hook that checks the new config and callers file with the new image, before any object of the release changes.
Argo CD runs it as a PreSync hook.

At that time the release's objects, and those of a parent chart, are old or absent. So the hook has its own copy of the
config, and checks it offline. It gets no gossip key, provider key or token.

`helm upgrade --reuse-values` from a chart without configCheck leaves that value unset, which counts as enabled.
*/ -}}
{{- $isEnabled := dig "enabled" true (.Values.configCheck | default dict) }}
{{- $secrets := dict "callers" .Values.callers.existingSecret "monitoring" .Values.monitoring.existingSecret }}
{{- /* With a missing Secret, the Job would wait for minutes. The ConfigMap is in every namespace, so it shows that lookups work. */}}
{{- if and $isEnabled (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") }}
{{- range $section, $secret := $secrets }}
{{- if and $secret (not (lookup "v1" "Secret" $.Release.Namespace $secret)) }}
{{- fail (printf "%s.existingSecret names the Secret %s, which the namespace %s does not have. Create it first." $section $secret $.Release.Namespace) }}
{{- end }}
{{- end }}
{{- end }}
{{- with $isEnabled | ternary $secrets.monitoring "" }}
{{- if lookup "v1" "Secret" $.Release.Namespace . | dig "data" "key" "" | b64dec | contains "\n" }}
{{- fail (printf `The key in the Secret %s contains a newline, which Prometheus cannot send, so it would scrape nothing. Create the Secret with --from-literal=key="$(openssl rand -hex 32)".` .) }}
{{- end }}
{{- end }}
{{- if and $isEnabled (not .Values.embedded.enabled) }}
{{- /* The Job cannot see a missing provider key. If the release owns the keys, their names are known here. */}}
{{- if and .Values.upstream.env (not .Values.upstream.existingSecret) }}
{{- $variables := keys .Values.upstream.env }}
{{- range .Values.env }}
{{- $variables = append $variables .name }}
{{- end }}
{{- $deployments := (include "quotum.config" . | fromYaml).deployments | toJson }}
{{- range regexFindAll `"api_key":"os\.environ/[^"]+` $deployments -1 }}
{{- if not (has (base .) $variables) }}
{{- fail (printf "config uses os.environ/%s, which the pods would not have. Set upstream.env.%s, or configCheck.enabled=false if something else sets it." (base .) (base .)) }}
{{- end }}
{{- end }}
{{- end }}
{{- include "quotum.validate.budgets" . }}
{{- $name := printf "%s-check" (include "quotum.name" .) }}
{{- /* Another name keeps the pod out of peer discovery, the Services and the disruption budget. */}}
{{- $labels := include "quotum.labels" . | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/name" "quotum-check" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
type: Opaque
data:
  quotum.yaml: {{ include "quotum.config" . | b64enc }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Below Helm's timeout of five minutes. Argo CD would wait forever for a pod that cannot start.
  activeDeadlineSeconds: 280
  # A failed check keeps its log for a day.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      # A service mesh's sidecar would keep the Job from finishing.
      labels:
        {{- merge (dict "sidecar.istio.io/inject" "false") $labels | toYaml | nindent 8 }}
      annotations:
        linkerd.io/inject: disabled
    spec:
      restartPolicy: Never
      {{- with (.Values.serviceAccount).existing }}
      # The account may hold the registry's credentials.
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- include "quotum.pod" . | trim | nindent 6 }}
      {{- /* An anti-affinity to the fleet's pods could leave no node for this one. */}}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity:
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
      {{- end }}
      {{- /* Neither check is an init container, because Helm would not print its log. */}}
      containers:
        {{- range $secrets.callers | empty | ternary (list "quotum") (list "callers" "quotum") }}
        - name: {{ . }}
          {{- include "quotum.container" $ | nindent 10 }}
          resources:
            # Small, so that a limit can also be changed in a full cluster.
            requests: { cpu: 50m, memory: 64Mi }
            {{- with ($.Values.resources).limits }}
            limits:
              {{- toYaml . | nindent 14 }}
            {{- end }}
          args: ["check-config", "--offline", "/etc/quotum/check/{{ . }}.yaml"]
          volumeMounts:
            - { name: files, mountPath: /etc/quotum/check, readOnly: true }
        {{- end }}
      volumes:
        - name: files
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: {{ $name }} }
              {{- with $secrets.callers }}
              - secret: { name: {{ quote . }}, items: [{ key: callers.yaml, path: callers.yaml }] }
              {{- end }}
              {{- with $secrets.monitoring }}
              # Without this entry, the Job fails before the monitor changes. Prometheus would otherwise stop scraping.
              - secret: { name: {{ quote . }}, items: [{ key: key, path: metrics.key }] }
              {{- end }}
{{- end }}
