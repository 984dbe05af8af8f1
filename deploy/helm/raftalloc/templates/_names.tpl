{{/* The prefix of object names. 39 characters leave room for the longest Job's suffix. */}}
{{- define "raftalloc.name" -}}
{{- $default := ternary .Release.Name (printf "%s-raftalloc" .Release.Name) (contains "raftalloc" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default | replace "." "-" | trunc 39 | trimSuffix "-" -}}
{{- end }}

{{/* The prefix of names that releases in different namespaces must not share. */}}
{{- define "raftalloc.globalName" -}}
{{ include "raftalloc.name" . }}:{{ .Release.Namespace }}
{{- end }}

{{/*
The name of the release's own PriorityClass, or nothing. The controller recognizes this form.
Without the controller, an installation needs no cluster-wide rights, so it gets no class.
*/}}
{{- define "raftalloc.priorityClass" -}}
{{- /* The value is missing after --reuse-values from an older chart. */ -}}
{{- $isDeclined := eq (toString .Values.createPriorityClass) "false" -}}
{{- if and .Values.controller.enabled (not .Values.priorityClassName) (not $isDeclined) -}}
services.{{ include "raftalloc.name" . }}.{{ .Release.Namespace }}.raftalloc.io
{{- end -}}
{{- end }}

{{/* The domain of the replicas' host names. */}}
{{- define "raftalloc.replicaDomain" -}}
{{ include "raftalloc.name" . }}-replicas.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "raftalloc.endpoints" -}}
{{- range $ordinal := until (int .Values.replicas) -}}
{{ if $ordinal }},{{ end }}{{ include "raftalloc.name" $ }}-{{ $ordinal }}.{{ include "raftalloc.replicaDomain" $ }}:7001
{{- end -}}
{{- end }}

{{/* The DNS names of a Service, separated by commas. Takes (list $ SERVICE). */}}
{{- define "raftalloc.serviceHosts" -}}
{{- $ := index . 0 -}}
{{- $service := index . 1 -}}
{{- $qualified := printf "%s.%s" $service $.Release.Namespace -}}
{{ $qualified }}.svc,{{ $qualified }}.svc.{{ $.Values.clusterDomain }},{{ $qualified }},{{ $service }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "raftalloc.selector" -}}
app.kubernetes.io/name: raftalloc
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "raftalloc.labels" -}}
{{- $ := index . 0 -}}
{{ include "raftalloc.selector" . }}
app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The metadata of a namespaced object. Takes (list $ COMPONENT SUFFIX). */}}
{{- define "raftalloc.metadata" -}}
{{- $ := index . 0 -}}
name: {{ print (include "raftalloc.name" $) (index . 2) | quote }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "raftalloc.labels" . | nindent 2 }}
{{- end }}
