{{- /* Binds the roles of the chart's own clients. The UI needs none: it acts with its users' tokens. */ -}}
{{- define "raftalloc.rolesJob" -}}
template:
  metadata:
    {{- include "raftalloc.podMetadata" (list . "roles" dict) | nindent 4 }}
  spec:
    {{- include "raftalloc.pod" . | nindent 4 }}
    automountServiceAccountToken: false
    restartPolicy: Never
    containers:
      - name: roles
        {{- include "raftalloc.container" (list . .Values.jobs.resources) | nindent 8 }}
        command:
          - sh
          - -ec
          - |
            auth() { raftalloc auth "$@" --timeout 10m; }
            {{- if .Values.controller.enabled }}
            auth role set kubernetes-controller view allocate register-nodes manage-nodes manage-quotas
            auth bind kubernetes --role kubernetes-controller --max-priority critical
            {{- end }}
            {{- if .Values.backup.enabled }}
            auth role set backup view backup
            auth bind backup --role backup
            {{- end }}
        env:
          {{- include "raftalloc.clientEnv" . | nindent 10 }}
        volumeMounts:
          {{- include "raftalloc.clientMounts" . | nindent 10 }}
    volumes:
      {{- include "raftalloc.clientVolumes" (list . "-admin") | nindent 6 }}
{{- end -}}
{{- if and (or .Values.controller.enabled .Values.backup.enabled) (not .Values.maintenance) }}
{{ include "raftalloc.job" (list . "roles" (include "raftalloc.rolesJob" .) .Release.Revision) }}
{{- end }}
