{{/*
Rejects keys in the values, and a Secret that the pods need but the values do not name.

Helm deletes an object that a release no longer contains. So this also rejects an upgrade while the release still owns a
Secret that the pods need, unless that Secret has the annotation which prevents the deletion.
*/}}
{{- define "quotum.validate.secrets" -}}
{{- $name := include "quotum.name" . -}}
{{- $isProxy := not .Values.embedded.enabled -}}
{{- $needed := dict "gossip" true -}}
{{- $_ := set $needed "proxy" (and $isProxy (include "quotum.config.has" (list . "/etc/quotum/proxy/credentials"))) -}}
{{- $_ := set $needed "callers" (and $isProxy (include "quotum.config.has" (list . "/etc/quotum/callers/callers.yaml"))) -}}
{{- $keep := list -}}
{{- $flags := list -}}
{{- range $section, $removed := dict "gossip" "key" "proxy" "credentials" "callers" "file" -}}
  {{- $values := get $.Values $section -}}
  {{- $secret := printf "%s-%s" $name $section -}}
  {{- $isUsed := or (eq ($values.existingSecret | default "") $secret) (and (not $values.existingSecret) (or (get $values $removed) (get $needed $section))) -}}
  {{- $installed := lookup "v1" "Secret" $.Release.Namespace $secret -}}
  {{- $isOwned := and
    (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $installed) $.Release.Name)
    (eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $installed) (include "quotum.application" $)) -}}
  {{- $isKept := eq (dig "metadata" "annotations" "helm.sh/resource-policy" "" $installed) "keep" -}}
  {{- if get $values $removed -}}
    {{- $flags = append $flags (printf "--set %s.%s=" $section $removed) -}}
  {{- end -}}
  {{- if and $isUsed (or (get $values $removed) (and $isOwned (not (and $isKept $values.existingSecret)))) -}}
    {{- $keep = append $keep $secret -}}
    {{- $flags = append $flags (printf "--set %s.existingSecret=%s" $section $secret) -}}
  {{- end -}}
{{- end -}}
{{- if $flags -}}
  {{- $annotate := printf "kubectl -n %s annotate --overwrite secret %s helm.sh/resource-policy=keep" .Release.Namespace (join " " $keep) -}}
  {{- fail (printf `The chart has no values gossip.key, proxy.credentials and callers.file, because helm rollback would restore revoked keys.
For a new release, create the Secrets as in docs/kubernetes.md. To keep the keys of an installed release:
1. Keep Helm from deleting its Secrets:
     %s
2. Remove those three values from your command and your values files, and upgrade again with these flags:
     %s
3. Never roll back to a revision before that upgrade, because such a revision contains the old keys.`
    (empty $keep | ternary "(None is affected.)" $annotate) (join " " $flags)) -}}
{{- end -}}

{{- if and $isProxy (not .Values.gossip.existingSecret) -}}
  {{- fail (printf `gossip.existingSecret is required, because pods do not gossip without a key. Create the Secret:
  kubectl -n %s create secret generic %s-gossip --from-literal=gossip.key="$(openssl rand -hex 32)"
Then add --set gossip.existingSecret=%s-gossip` .Release.Namespace $name $name) -}}
{{- end -}}
{{- range $section, $entry := dict "proxy" "credentials" "callers" "callers.yaml" -}}
  {{- if and (get $needed $section) (not (get $.Values $section).existingSecret) -}}
    {{- fail (printf `%s.existingSecret is required, because config reads the clients' API keys from /etc/quotum/%s/%s. Create the Secret:
  kubectl -n %s create secret generic %s-%s --from-file=%s
Then add --set %s.existingSecret=%s-%s` $section $section $entry $.Release.Namespace $name $section $entry $section $name $section) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
Rejects a budget without volumes, with which no pod would start. The Job cannot do that, because it has no state directory.
An observed budget needs no volume, so a file with `mode: observe` passes. So do budgets in LiteLLM's format, and the
callers file under `helm template`, which cannot read it. The pods check those when they start.
*/}}
{{- define "quotum.validate.budgets" -}}
{{- $variables := .Values.env | default list | toJson -}}
{{- if not (or (.Values.persistence).enabled (regexMatch `"QUOTUM_(DRY_RUN|STATE_DIR)"` $variables)) -}}
  {{- $files := dict "config" (include "quotum.config" .) -}}
  {{- with .Values.callers.existingSecret -}}
    {{- $_ := set $files "The callers file" (lookup "v1" "Secret" $.Release.Namespace . | dig "data" "callers.yaml" "" | b64dec) -}}
  {{- end -}}
  {{- range $file, $text := $files -}}
    {{- $json := fromYaml $text | toJson -}}
    {{- if and (contains `"unit":"usd"` $json) (not (contains `"mode":"observe"` $json)) -}}
      {{- fail (printf `%s has a budget, whose usage the pods can keep only on persistent volumes. Set persistence.enabled=true.
In an installed release, follow "Persistent volumes" in docs/kubernetes.md, which keeps the month's usage.` $file) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
