{{- define "raftalloc.backupPod" -}}
{{ include "raftalloc.pod" . }}
automountServiceAccountToken: false
restartPolicy: Never
volumes:
  - name: backups
    persistentVolumeClaim:
      claimName: {{ .Values.backup.existingClaim | default (print (include "raftalloc.name" .) "-backups") | quote }}
  - {name: config, configMap: {name: {{ include "raftalloc.name" . | quote }}}}
  {{- include "raftalloc.clientVolumes" (list . "-backup") | nindent 2 }}
  {{- include "raftalloc.keysVolume" . | nindent 2 }}
{{- end -}}

{{- define "raftalloc.backupContainer" -}}
name: backup
{{ include "raftalloc.container" (list . .Values.jobs.resources) }}
workingDir: /backups
env:
  {{- include "raftalloc.clientEnv" . | nindent 2 }}
  {{- if .Values.encryption.secret }}
  - {name: RAFTALLOC_ENCRYPTION_KEY_FILE, value: /etc/raftalloc/encryption/keys}
  {{- end }}
volumeMounts:
  - {name: backups, mountPath: /backups}
  - {name: config, mountPath: /etc/raftalloc/config, readOnly: true}
  {{- include "raftalloc.clientMounts" . | nindent 2 }}
  {{- include "raftalloc.keysMount" . | nindent 2 }}
{{- end -}}

{{- define "raftalloc.backupJob" -}}
{{- $name := include "raftalloc.name" . -}}
# The CronJob skips its runs while an earlier Job is unfinished.
activeDeadlineSeconds: {{ .Values.backup.activeDeadlineSeconds | default 7200 | int }}
template:
  metadata:
    {{- include "raftalloc.podMetadata" (list . "backup" dict) | nindent 4 }}
  spec:
    {{- include "raftalloc.backupPod" . | nindent 4 }}
    containers:
      - {{ include "raftalloc.backupContainer" . | indent 8 | trim }}
        command:
          - sh
          - -ec
          # Old backups are deleted after a new one is complete, or earlier if it would not fit.
          # Partial files are deleted after a day.
          - |
            find . -maxdepth 1 -name '{{ $name }}.*Z.backup?*' -mtime +0 -delete
            raftalloc backup "{{ $name }}.$(date -u +%Y%m%dT%H%M%SZ).backup" --timeout 10m --prune '{{ $name }}.*Z.backup'
            ls -r {{ $name }}.*Z.backup | tail -n +{{ add1 .Values.backup.keep }} | xargs -r rm -v
{{- end -}}

{{/*
The size of the backup claim. An existing claim keeps its size, since many volumes cannot grow. An
upgrade that cannot look into the cluster assumes the default of charts before 0.4.0.
*/}}
{{- define "raftalloc.backupSize" -}}
{{- $name := include "raftalloc.name" . -}}
{{- if .Values.backup.storage.size -}}
  {{- .Values.backup.storage.size -}}
{{- else -}}
  {{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (print $name "-backups") -}}
  {{- if $claim -}}
    {{- $claim.spec.resources.requests.storage -}}
  {{- else if and .Release.IsUpgrade (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) -}}
    50Gi
  {{- else -}}
    150Gi
  {{- end -}}
{{- end -}}
{{- end -}}

{{- if .Values.backup.enabled }}
{{- $job := include "raftalloc.backupJob" . }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "raftalloc.metadata" (list . "backup" "-backups") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- $size := include "raftalloc.backupSize" . }}
  {{- include "raftalloc.claim" (dict "size" $size "className" .Values.backup.storage.className) | nindent 2 }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "raftalloc.metadata" (list . "backup" "-backup") | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  suspend: {{ .Values.maintenance }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      {{- $job | nindent 6 }}
---
{{- if .Values.maintenance }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "raftalloc.metadata" (list . "backup" "-backups") | nindent 2 }}
spec:
  {{- include "raftalloc.backupPod" . | nindent 2 }}
  containers:
    - {{ include "raftalloc.backupContainer" . | indent 6 | trim }}
      {{- include "raftalloc.idle" . | nindent 6 }}
{{- else }}
# A backup now proves the settings, and binds a volume that waits for its first consumer.
{{ include "raftalloc.job" (list . "backup" $job "") }}
{{- end }}
{{- end }}
