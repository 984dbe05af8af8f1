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
  {{- if or (has . (list "local" "kubernetes" "backup" "ui")) (and (eq . "proxy") ($.Values.proxy).enabled) -}}
    {{- fail (printf "certificates.clients: %s is the chart's own principal; use another name" .) -}}
  {{- end -}}
  {{- with get $secrets (replace "_" "-" .) -}}
    {{- fail (printf "certificates.clients: %s would share its Secret with another client; rename it" .) -}}
  {{- end -}}
  {{- $_ := set $secrets (replace "_" "-" .) . -}}
{{- end -}}
{{- if (.Values.proxy).enabled -}}
  {{- range $upstream, $each := .Values.proxy.upstreams -}}
    {{- $isLoopback := regexMatch `^http://(localhost|127(\.[0-9]+){3}|\[::1\])([:/]|$)` $each.url -}}
    {{- if and $each.apiKeySecret (hasPrefix "http:" $each.url) (not $isLoopback) (not $each.allowPlaintextKey) -}}
      {{- fail (printf "proxy.upstreams.%s.url: the key would cross the network without TLS; use https, or set proxy.upstreams.%s.allowPlaintextKey=true if you trust that network" $upstream $upstream) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $label, $_ := include "raftalloc.selector" (list . "any") | fromYaml -}}
  {{- if hasKey ($.Values.podLabels | default dict) $label -}}
    {{- fail (printf "podLabels: the chart selects its pods by %s; use another label" $label) -}}
  {{- end -}}
{{- end -}}
{{- /* ./scripts/docs generates options.json. The upgrade hook checks the options' values. */ -}}
{{- range $section, $options := .Files.Get "options.json" | fromJson -}}
  {{- range $option, $_ := get ($.Values.config | default dict) $section | default dict -}}
    {{- if not (has $option $options) -}}
      {{- fail (printf "config.%s.%s: unknown option; use one of %s" $section $option (join ", " $options)) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $selector := include "raftalloc.selector" (list . "replica") | fromYaml -}}
{{- $installed := list -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
  {{- if deepEqual .spec.selector.matchLabels $selector }}{{ $installed = append $installed .metadata.name }}{{ end -}}
{{- end -}}
{{- if and $installed (not (has $name $installed)) -}}
  {{- fail (printf "fullnameOverride: another name would start an empty cluster; keep %s" (first $installed)) -}}
{{- end -}}
