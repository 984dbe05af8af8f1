{{- define "raftalloc.listenHost" -}}
{{ ternary "[::]" "0.0.0.0" (eq .Values.listenHost "::") }}
{{- end }}

{{/* The address of /metrics and the probes, which have no TLS or authentication. */}}
{{- define "raftalloc.httpAddress" -}}
{{ ternary (include "raftalloc.listenHost" .) "127.0.0.1" .Values.prometheus.enabled }}:7201
{{- end }}

{{/* The replicas' configuration file. */}}
{{- define "raftalloc.config" -}}
{{- $name := include "raftalloc.name" . -}}
{{- $listen := include "raftalloc.listenHost" . -}}
{{- $replicas := dict -}}
{{- range $ordinal := until (int .Values.replicas) -}}
  {{- $id := printf "%s-%d" $name $ordinal -}}
  {{- $host := printf "%s.%s" $id (include "raftalloc.replicaDomain" $) -}}
  {{- $_ := set $replicas $id (dict
    "grpc" (print $host ":7001") "grpc_listen" (print $listen ":7001")
    "raft" (print $host ":7101") "raft_listen" (print $listen ":7101")
    "http" (include "raftalloc.httpAddress" $)
    "token_grpc" (print $listen ":7301")) -}}
{{- end -}}
{{- $fixed := dict
  "cluster" (dict "id" $name)
  "replicas" $replicas
  "tls" (dict "directory" "/etc/raftalloc/certs")
  "storage" (dict "data_dir" "/var/lib/raftalloc") -}}
{{- if .Values.prometheus.enabled -}}
  {{- $_ := set $fixed "http" (dict "beyond_loopback" "allow") -}}
{{- end -}}
{{- if .Values.encryption.secret -}}
  {{- $_ := set $fixed "encryption" (dict "key_file" "/etc/raftalloc/encryption/keys") -}}
{{- end -}}
{{- $defaults := dict "roles" (dict "default" "none") -}}
{{- mergeOverwrite $defaults (deepCopy (.Values.config | default dict)) $fixed | toYaml -}}
{{- end }}

{{/*
Requests a path of the HTTP port, which the kubelet cannot reach while it is on loopback. It uses
_socket, since importing socket costs more than the rest of the probe. Takes (list $ PATH).
*/}}
{{- define "raftalloc.probe" -}}
{{- $isIPv6 := hasPrefix "[" (include "raftalloc.httpAddress" (index . 0)) -}}
exec:
  command:
    - python
    - -ISc
    - |
      import _socket, sys
      connection = _socket.socket(_socket.{{ ternary "AF_INET6" "AF_INET" $isIPv6 }})
      connection.connect(("{{ ternary "::1" "127.0.0.1" $isIPv6 }}", 7201))
      connection.sendall(b"GET {{ index . 1 }} HTTP/1.0\r\n\r\n")
      head, _, reason = open(connection.detach(), "rb").read().partition(b"\r\n\r\n")
      sys.exit(0 if head.split()[1:2] == [b"200"] else reason.decode())
timeoutSeconds: 10
{{- end }}

{{/* Holds the liveness probe back for up to an hour. */}}
{{- define "raftalloc.startupProbe" -}}
startupProbe:
  {{- include "raftalloc.probe" (list . "/healthz") | nindent 2 }}
  periodSeconds: 2
  failureThreshold: 1800
{{- end }}
