{{/*
The gossip key file, in base64: gossip.key, or the installed file if that is empty.

Pods encrypt with the first key and decrypt with any. During an upgrade some pods have the installed list and some the
new one, so each list must contain the other's first key. Otherwise the fleet splits and can exceed the limit.
*/}}
{{- define "quotum.gossip.file" -}}
{{- $name := include "quotum.secret.gossip" . -}}
{{- $installed := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "gossip.key" "" | b64dec -}}
{{- $file := .Values.gossip.key | default $installed | required "gossip.key or gossip.existingSecret is required, because pods do not gossip without a key. Install with --set gossip.key=$(openssl rand -hex 32). Upgrades keep the installed key." -}}
{{- $old := regexFindAll "(?m)^[0-9a-f]{64}" (lower $installed) -1 -}}
{{- $new := regexFindAll "(?m)^[0-9a-f]{64}" (lower $file) -1 -}}
{{- if and $old (not (and (has (first $old) $new) (has (first $new) $old))) -}}
{{- fail (printf `gossip.key does not match the installed Secret %s. Old and new pods could not decrypt each other's gossip, and could exceed the limit.
To keep the installed key, leave gossip.key out.
To rotate it, upgrade three times with --set-file gossip.key=FILE, one key per line:
  1. the old key, then the new key
  2. the new key, then the old key
  3. the new key alone
After each step, wait until every pod has logged key_rotated. That can take two minutes.` $name) -}}
{{- end -}}
{{- b64enc $file -}}
{{- end -}}
