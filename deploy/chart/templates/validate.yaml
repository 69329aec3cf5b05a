{{- /* Rejects values that would have no effect, or cannot work. Renders nothing. */ -}}
{{- if eq (toString .Values.enabled) "false" -}}
{{- fail "enabled=false has no effect unless a parent chart names it. Add `condition: quotum.enabled` to the dependency, or remove the value." -}}
{{- end -}}
{{- include "quotum.validate.secrets" . -}}
{{- $callers := .Values.callers.existingSecret -}}
{{- $tls := include "quotum.has.tls" . -}}
{{- if and .Values.embedded.enabled (or $callers $tls) -}}
{{- fail "callers and tls configure the proxy, which embedded.enabled does not install. Remove them." -}}
{{- end -}}
{{- if and .Values.embedded.enabled (.Values.persistence).enabled -}}
{{- fail "persistence gives volumes to the proxy's pods, which embedded.enabled does not install. Mount a volume at QUOTUM_STATE_DIR in your own pods instead." -}}
{{- end -}}
{{- if and .Values.embedded.enabled (.Values.usageRecords).enabled -}}
{{- fail "usageRecords are written by the proxy, which embedded.enabled does not install. Remove the value." -}}
{{- end -}}
{{- if and (.Values.persistence).storageClass (not (.Values.persistence).enabled) -}}
{{- fail "persistence.storageClass has no effect without persistence.enabled. Set that too, or remove the class." -}}
{{- end -}}
{{- if and (or (.Values.tls).certificate (.Values.tls).key) (.Values.tls).existingSecret -}}
{{- fail "tls.existingSecret is set together with tls.certificate or tls.key. Remove one or the other." -}}
{{- end -}}
{{- if and $callers (not (include "quotum.config.has" (list . "/etc/quotum/callers/callers.yaml"))) -}}
{{- fail "config does not use the callers file. Add under `proxy:` the line `callers_file: /etc/quotum/callers/callers.yaml`." -}}
{{- end -}}
{{- if and $tls (not (include "quotum.config.has" (list . "/etc/quotum/tls/tls.crt"))) -}}
{{- fail "config does not use the TLS certificate. Add under `proxy:` the line `tls: { certificate: /etc/quotum/tls/tls.crt, key: /etc/quotum/tls/tls.key }`." -}}
{{- end -}}
{{- if and .Values.gossip.otherSites (eq .Values.discovery "kubernetes") -}}
{{- fail "gossip.otherSites cannot be combined with discovery=kubernetes, because an API server lists only its own cluster's pods. Set discovery=dns." -}}
{{- end -}}
{{- if or .Values.networkPolicy.proxyFrom .Values.networkPolicy.adminFrom -}}
{{- if not .Values.networkPolicy.enabled -}}
{{- fail "networkPolicy.proxyFrom and adminFrom have no effect without networkPolicy.enabled. Set that too, or remove them." -}}
{{- else if .Values.embedded.enabled -}}
{{- fail "networkPolicy.proxyFrom and adminFrom protect the proxy's ports, which embedded.enabled does not install. Remove them." -}}
{{- else if .Values.networkPolicy.istioAmbient -}}
{{- fail "networkPolicy.proxyFrom and adminFrom cannot be combined with istioAmbient, whose tunnel reaches every port. Use Istio's AuthorizationPolicy." -}}
{{- end -}}
{{- end -}}
{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" -}}
{{- if hasKey ($.Values.commonLabels | default dict) . -}}
{{- fail (printf "commonLabels has %s, which the chart's selectors use. Remove it." .) -}}
{{- end -}}
{{- end -}}
{{- $headless := printf "%s-headless" (include "quotum.name" .) -}}
{{- $own := printf `^%s(\.%s(\.svc(\.cluster(set)?\.local\.?)?)?)?:` $headless .Release.Namespace -}}
{{- $seen := list -}}
{{- range .Values.gossip.otherSites -}}
{{- if not (regexMatch `^[\w.-]*[A-Za-z][\w.-]*:[0-9]{1,5}$` .seed) -}}
{{- fail (printf "The seed `%s` in gossip.otherSites is not a DNS name with a port. Write it like west-headless.quotum.svc.clusterset.local:7946." .seed) -}}
{{- end -}}
{{- if has .seed $seen -}}
{{- fail (printf "gossip.otherSites has %s twice. Remove one." .seed) -}}
{{- end -}}
{{- $seen = append $seen .seed -}}
{{- if regexMatch $own .seed -}}
{{- fail (printf "%s in gossip.otherSites names this release's own Service. List only the other sites, and give each site's Service a different name." .seed) -}}
{{- end -}}
{{- if and ($.Values.persistence).enabled (has $headless (splitList "." .seed)) -}}
{{- fail (printf "%s belongs to a release with this release's name, so with persistence.enabled their pods would have the same names. Give each release a different name." .seed) -}}
{{- end -}}
{{- if and $.Values.networkPolicy.enabled (not $.Values.embedded.enabled) (not .cidrs) -}}
{{- fail (printf "%s in gossip.otherSites has no cidrs, so the NetworkPolicy would drop its gossip. Add the address ranges of that site's pods." .seed) -}}
{{- end -}}
{{- end -}}
