{{- /* The roles of the chart's own clients. The UI acts with its users' tokens. */ -}}
{{- define "raftalloc.ownRoles" -}}
{{- $roles := dict -}}
{{- $bindings := dict -}}
{{- if .Values.controller.enabled -}}
  {{- $_ := set $roles "kubernetes-controller" (list "view" "allocate" "register-nodes" "manage-nodes" "manage-quotas") -}}
  {{- $_ := set $bindings "kubernetes" (list (dict "role" "kubernetes-controller" "max_priority" "critical")) -}}
{{- end -}}
{{- if .Values.backup.enabled -}}
  {{- $_ := set $roles "backup" (list "view" "backup") -}}
  {{- $_ := set $bindings "backup" (list "backup") -}}
{{- end -}}
{{- dict "roles" (dict "custom" $roles) "bindings" $bindings | toJson -}}
{{- end -}}
{{- /* The value `setup`, which may refer to those roles. */ -}}
{{- define "raftalloc.setup" -}}
{{- $own := include "raftalloc.ownRoles" . | fromJson -}}
{{- mergeOverwrite (deepCopy (.Values.setup | default dict)) $own | toJson -}}
{{- end -}}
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
          # A reservation in the set-up needs nodes, which the controller registers once it has its role.
          - |
            printf %s "$ROLES" | raftalloc apply --all -f - --timeout 10m
            printf %s "$SETUP" | raftalloc apply --all -f - --timeout 10m
        env:
          - name: ROLES
            value: {{ include "raftalloc.ownRoles" . | quote }}
          - name: SETUP
            value: {{ include "raftalloc.setup" . | quote }}
          {{- include "raftalloc.clientEnv" . | nindent 10 }}
        volumeMounts:
          {{- include "raftalloc.clientMounts" . | nindent 10 }}
    volumes:
      {{- include "raftalloc.clientVolumes" (list . "-admin") | nindent 6 }}
{{- end -}}
{{- if and (or .Values.setup .Values.controller.enabled .Values.backup.enabled) (not .Values.maintenance) }}
{{ include "raftalloc.job" (list . "roles" (include "raftalloc.rolesJob" .) .Release.Revision) }}
{{- end }}
