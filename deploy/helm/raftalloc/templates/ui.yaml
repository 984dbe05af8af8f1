{{- if .Values.ui.enabled }}
{{- $name := include "raftalloc.name" . }}
apiVersion: v1
kind: Service
metadata:
  {{- include "raftalloc.metadata" (list . "ui" "-ui") | nindent 2 }}
  annotations: {{ toJson .Values.ui.service.annotations }}
spec:
  type: {{ .Values.ui.service.type }}
  selector:
    {{- include "raftalloc.selector" (list . "ui") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https, appProtocol: https}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftalloc.metadata" (list . "ui" "-ui") | nindent 2 }}
spec:
  # Sessions are in the memory of one process.
  replicas: 1
  selector:
    matchLabels:
      {{- include "raftalloc.selector" (list . "ui") | nindent 6 }}
  template:
    metadata:
      {{- include "raftalloc.podMetadata" (list . "ui" dict) | nindent 6 }}
    spec:
      {{- include "raftalloc.servicePod" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: ui
          {{- include "raftalloc.container" (list . .Values.ui.resources) | nindent 10 }}
          command:
            - raftalloc
            - ui
            - "--host={{ .Values.listenHost }}"
            - --certificate=/etc/raftalloc/https/tls.crt
            - --key=/etc/raftalloc/https/tls.key
          env:
            {{- include "raftalloc.clientEnv" . | nindent 12 }}
            {{- include "raftalloc.list" .Values.ui.env | indent 12 }}
          ports:
            - {name: https, containerPort: 7300}
          readinessProbe:
            tcpSocket: {port: https}
            periodSeconds: 5
          volumeMounts:
            {{- include "raftalloc.clientMounts" . | nindent 12 }}
            - {name: https, mountPath: /etc/raftalloc/https, readOnly: true}
      volumes:
        {{- include "raftalloc.clientVolumes" (list . "-ui") | nindent 8 }}
        {{- include "raftalloc.httpsVolume" (.Values.ui.tlsSecret | default (print $name "-ui-https")) | nindent 8 }}
{{- end }}
