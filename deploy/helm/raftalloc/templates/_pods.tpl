{{/* Pod settings that all components share. */}}
{{- define "raftalloc.pod" -}}
# Service links would define RAFTALLOC_* variables, which override the configuration.
enableServiceLinks: false
securityContext:
  {{- $fixed := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
  {{- mergeOverwrite $fixed (.Values.podSecurityContext | default dict) | toYaml | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Pod settings of the long-running components. A hook may run before their class exists. */}}
{{- define "raftalloc.servicePod" -}}
{{ include "raftalloc.pod" . }}
{{- with include "raftalloc.priorityClass" . }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* Takes (list $ COMPONENT ANNOTATIONS). */}}
{{- define "raftalloc.podMetadata" -}}
labels:
  {{- merge (include "raftalloc.selector" . | fromYaml) ((index . 0).Values.podLabels | default dict) | toYaml | nindent 2 }}
{{- $annotations := merge (index . 2) (index . 0).Values.podAnnotations }}
{{- if and (index . 0).Values.prometheus.enabled (has (index . 1) (list "replica" "controller" "proxy")) }}
{{- $annotations = merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "7201") }}
{{- end }}
{{- with $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Container settings that all components share. Takes (list $ RESOURCES). */}}
{{- define "raftalloc.container" -}}
{{- $ := index . 0 -}}
image: {{ printf "%s:%s" $.Values.image.repository ($.Values.image.tag | default $.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $.Values.image.pullPolicy }}
resources: {{ index . 1 | default dict | toJson }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Continues a YAML list with the given entries. */}}
{{- define "raftalloc.list" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "raftalloc.clientEnv" -}}
- {name: RAFTALLOC_ENDPOINTS, value: {{ include "raftalloc.endpoints" . | quote }}}
- {name: RAFTALLOC_TLS_DIRECTORY, value: /etc/raftalloc/certs}
{{- end }}

{{- define "raftalloc.clientMounts" -}}
- {name: certs, mountPath: /etc/raftalloc/certs, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{/* Listing a Secret's entries makes the pod wait until the certificate Job has written them. */}}
{{- define "raftalloc.items" -}}
{{- range . }}
- {key: {{ . }}, path: {{ . }}}
{{- end }}
{{- end }}

{{/* Takes (list $ SECRET_SUFFIX). */}}
{{- define "raftalloc.clientVolumes" -}}
- name: certs
  secret:
    secretName: {{ include "raftalloc.name" (index . 0) }}{{ index . 1 }}
    defaultMode: 0440
    items:
      {{- include "raftalloc.items" (list "ca.pem" "client.pem" "client-key.pem") | trim | nindent 6 }}
- {name: tmp, emptyDir: {}}
{{- end }}

{{/* Takes the name of a Secret. */}}
{{- define "raftalloc.httpsVolume" -}}
- name: https
  secret:
    secretName: {{ quote . }}
    defaultMode: 0440
    items:
      {{- include "raftalloc.items" (list "tls.crt" "tls.key") | trim | nindent 6 }}
{{- end }}

{{- define "raftalloc.keysMount" -}}
{{- if .Values.encryption.secret -}}
- {name: keys, mountPath: /etc/raftalloc/encryption, readOnly: true}
{{- end }}
{{- end }}

{{- define "raftalloc.keysVolume" -}}
{{- with .Values.encryption.secret -}}
- name: keys
  secret: {secretName: {{ quote . }}, defaultMode: 0440, items: [{key: keys, path: keys}]}
{{- end }}
{{- end }}

{{/* Takes `storage` values. */}}
{{- define "raftalloc.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ quote .size }}}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/*
A Job that runs again when its spec or TRIGGER changes. Takes (list $ COMPONENT SPEC TRIGGER).
It is not a hook: with --wait, a post-install hook would wait for the pods that wait for it.
*/}}
{{- define "raftalloc.job" -}}
{{- $suffix := printf "-%s-%s" (index . 1) (print (index . 2) (index . 3) | sha256sum | trunc 8) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftalloc.metadata" (list (index . 0) (index . 1) $suffix) | nindent 2 }}
spec:
  {{- index . 2 | nindent 2 }}
{{- end }}

{{/* An idle process that ends on SIGTERM, which PID 1 ignores unless it sets a handler. */}}
{{- define "raftalloc.idle" -}}
command: [sh, -c, 'trap "exit 0" TERM; sleep infinity & wait']
{{- end }}
