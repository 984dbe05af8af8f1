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
      {{- include "raftalloc.servicePod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-controller
      containers:
        - name: controller
          {{- include "raftalloc.container" (list . .Values.controller.resources) | nindent 10 }}
          command:
            - raftalloc
            - kubernetes
            - "--http={{ include "raftalloc.httpAddress" . }}"
            {{- if .Values.externalMetrics.enabled }}
            - "--metrics-host={{ .Values.listenHost }}"
            - --metrics-certificate=/etc/raftalloc/https/tls.crt
            - --metrics-key=/etc/raftalloc/https/tls.key
            {{- end }}
          args: {{ toJson .Values.controller.args }}
          env:
            {{- include "raftalloc.clientEnv" . | nindent 12 }}
            {{- include "raftalloc.list" .Values.controller.env | indent 12 }}
          ports:
            {{- if .Values.prometheus.enabled }}
            - {name: metrics, containerPort: 7201}
            {{- end }}
            {{- if .Values.externalMetrics.enabled }}
            - {name: https, containerPort: 7443}
            {{- end }}
          {{- include "raftalloc.startupProbe" . | nindent 10 }}
          livenessProbe:
            {{- include "raftalloc.probe" (list . "/healthz") | nindent 12 }}
            periodSeconds: 20
            failureThreshold: 6
          readinessProbe:
            {{- if .Values.externalMetrics.enabled }}
            # An APIService without a ready pod stalls namespace deletion, so an outage of the
            # replicas must not fail this probe.
            tcpSocket: {port: https}
            {{- else }}
            {{- include "raftalloc.probe" (list . "/readyz") | nindent 12 }}
            {{- end }}
            periodSeconds: 10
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
