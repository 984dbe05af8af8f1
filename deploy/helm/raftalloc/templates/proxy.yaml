{{- if (.Values.proxy).enabled }}
{{- $name := include "raftalloc.name" . }}
{{- $proxy := .Values.proxy }}
{{- $args := list }}
{{- $env := list }}
{{- range $upstream, $each := $proxy.upstreams }}
  {{- $args = append $args (print (ternary "" "--api=" (dig "llm" true $each)) $upstream "=" $each.url) }}
  {{- with $each.apiKeySecret }}
    {{- $variable := print "API_KEY_" (len $env) }}
    {{- $args = append $args (print "--api-key-env=" $upstream "=" $variable) }}
    {{- $env = append $env (dict "name" $variable "valueFrom" (dict "secretKeyRef" .)) }}
  {{- end }}
  {{- if $each.allowPlaintextKey }}
    {{- $args = append $args (print "--allow-plaintext-key=" $upstream) }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  {{- include "raftalloc.metadata" (list . "proxy" "-proxy") | nindent 2 }}
  annotations: {{ toJson $proxy.service.annotations }}
spec:
  type: {{ $proxy.service.type }}
  selector:
    {{- include "raftalloc.selector" (list . "proxy") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https, appProtocol: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "raftalloc.metadata" (list . "proxy" "-proxy") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftalloc.selector" (list . "proxy") | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftalloc.metadata" (list . "proxy" "-proxy") | nindent 2 }}
spec:
  replicas: {{ $proxy.replicas }}
  selector:
    matchLabels:
      {{- include "raftalloc.selector" (list . "proxy") | nindent 6 }}
  template:
    metadata:
      {{- include "raftalloc.podMetadata" (list . "proxy" dict) | nindent 6 }}
    spec:
      {{- include "raftalloc.servicePod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add $proxy.drainSeconds 15 }}
      containers:
        - name: proxy
          {{- include "raftalloc.container" (list . $proxy.resources) | nindent 10 }}
          command:
            - raftalloc
            - proxy
            - "--host={{ .Values.listenHost }}"
            - --certificate=/etc/raftalloc/https/tls.crt
            - --key=/etc/raftalloc/https/tls.key
            - "--http={{ include "raftalloc.httpAddress" . }}"
            - --drain={{ $proxy.drainSeconds }}s
          args: {{ concat $args ($proxy.args | default list) | toJson }}
          env:
            {{- include "raftalloc.clientEnv" . | nindent 12 }}
            {{- include "raftalloc.list" (concat $env ($proxy.env | default list)) | indent 12 }}
          ports:
            - {name: https, containerPort: 8080}
            {{- if .Values.prometheus.enabled }}
            - {name: metrics, containerPort: 7201}
            {{- end }}
          # Accept calls until the Service has stopped routing to this pod.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          {{- include "raftalloc.startupProbe" . | nindent 10 }}
          livenessProbe:
            {{- include "raftalloc.probe" (list . "/healthz") | nindent 12 }}
            periodSeconds: 20
            failureThreshold: 6
          readinessProbe:
            {{- include "raftalloc.probe" (list . "/readyz") | nindent 12 }}
            periodSeconds: 10
          volumeMounts:
            {{- include "raftalloc.clientMounts" . | nindent 12 }}
            - {name: https, mountPath: /etc/raftalloc/https, readOnly: true}
            {{- include "raftalloc.list" $proxy.extraVolumeMounts | indent 12 }}
      volumes:
        {{- include "raftalloc.clientVolumes" (list . "-proxy") | nindent 8 }}
        {{- include "raftalloc.httpsVolume" ($proxy.tlsSecret | default (print $name "-proxy-https")) | nindent 8 }}
        {{- include "raftalloc.list" $proxy.extraVolumes | indent 8 }}
{{- end }}
