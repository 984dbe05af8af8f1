{{- $prometheus := .Values.prometheus }}
{{- if $prometheus.podMonitor }}
{{- if not $prometheus.enabled }}
{{- fail "prometheus.podMonitor has nothing to scrape; set prometheus.enabled too" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "raftalloc.metadata" (list . "monitoring" "") | nindent 2 }}
    {{- with $prometheus.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: raftalloc
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  podMetricsEndpoints:
    - port: metrics
{{- end }}
{{- if $prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "raftalloc.metadata" (list . "monitoring" "") | nindent 2 }}
    {{- with $prometheus.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec: {{ .Files.Get "alerts.yml" | fromYaml | toJson }}
{{- end }}
