{{- with include "raftalloc.priorityClass" . }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ . }}
  labels:
    {{- include "raftalloc.labels" (list $ "priority") | nindent 4 }}
description: Keeps tenants from evicting raftalloc. It gives other pods no rank in raftalloc's queue.
# Kubernetes lets no upgrade change these two fields. The value is the highest that it allows.
value: 1000000000
preemptionPolicy: Never
{{- end }}
