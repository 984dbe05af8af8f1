{{- /* Rules that values.schema.json cannot express. */ -}}
{{- $name := include "raftalloc.name" . -}}
{{- if or (hasPrefix "client-" (print $name "-")) (not (regexMatch "^[a-z]" $name)) -}}
  {{- fail (printf "the name %q must start with a letter, and not with \"client-\"; set fullnameOverride" $name) -}}
{{- end -}}
{{- if and .Values.externalMetrics.enabled (not .Values.controller.enabled) -}}
  {{- fail "externalMetrics.enabled: the controller serves these metrics; set controller.enabled=true" -}}
{{- end -}}
{{- $secrets := dict -}}
{{- range .Values.certificates.clients -}}
  {{- if has . (list "local" "kubernetes" "backup" "ui") -}}
    {{- fail (printf "certificates.clients: %s is the chart's own principal; use another name" .) -}}
  {{- end -}}
  {{- with get $secrets (replace "_" "-" .) -}}
    {{- fail (printf "certificates.clients: %s would share its Secret with another client; rename it" .) -}}
  {{- end -}}
  {{- $_ := set $secrets (replace "_" "-" .) . -}}
{{- end -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
  {{- $majority := add1 (div .spec.replicas 2) -}}
  {{- if and (lt (int $.Values.replicas) $majority) (not $.Values.maintenance) -}}
    {{- fail (printf "replicas: %d is less than a majority of the current %d; remove one member at a time with `raftalloc replica remove`, and use at least %d" (int $.Values.replicas) (int .spec.replicas) $majority) -}}
  {{- end -}}
{{- end -}}
