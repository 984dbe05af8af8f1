{{- if .Values.controller.enabled }}
{{- $name := include "raftalloc.name" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftalloc.metadata" (list . "controller" "-controller") | nindent 2 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels:
      {{- include "raftalloc.selector" (list . "controller") | nindent 6 }}
  template:
    metadata:
      {{- include "raftalloc.podMetadata" (list . "controller" dict) | nindent 6 }}
    spec:
      {{- include "raftalloc.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-controller
      containers:
        - name: controller
          {{- include "raftalloc.container" (list . .Values.controller.resources) | nindent 10 }}
          command:
            - raftalloc
            - kubernetes
            {{- if .Values.externalMetrics.enabled }}
            - "--metrics-host={{ .Values.listenHost }}"
            - --metrics-certificate=/etc/raftalloc/https/tls.crt
            - --metrics-key=/etc/raftalloc/https/tls.key
            {{- end }}
          args: {{ toJson .Values.controller.args }}
          env:
            {{- include "raftalloc.clientEnv" . | nindent 12 }}
          {{- if .Values.externalMetrics.enabled }}
          ports:
            - {name: https, containerPort: 7443}
          readinessProbe:
            tcpSocket: {port: https}
            periodSeconds: 5
          {{- end }}
          volumeMounts:
            {{- include "raftalloc.clientMounts" . | nindent 12 }}
            {{- if .Values.externalMetrics.enabled }}
            - {name: https, mountPath: /etc/raftalloc/https, readOnly: true}
            {{- end }}
      volumes:
        {{- include "raftalloc.clientVolumes" (list . "-controller") | nindent 8 }}
        {{- if .Values.externalMetrics.enabled }}
        {{- include "raftalloc.httpsVolume" (print $name "-metrics-https") | nindent 8 }}
        {{- end }}
{{- end }}
