{{- $name := include "raftalloc.name" . -}}
{{- $config := include "raftalloc.config" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftalloc.metadata" (list . "replica" "") | nindent 2 }}
data:
  cluster.yaml: |
    {{- $config | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "raftalloc.metadata" (list . "replica" "-replicas") | nindent 2 }}
spec:
  clusterIP: None
  # The replicas must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftalloc.selector" (list . "replica") | nindent 4 }}
  ports:
    - {name: grpc, port: 7001, appProtocol: tcp}
    - {name: raft, port: 7101, appProtocol: tcp}
    {{- if .Values.prometheus.enabled }}
    - {name: metrics, port: 7201}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "raftalloc.metadata" (list . "replica" "") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "raftalloc.selector" (list . "replica") | nindent 4 }}
  ports:
    - {name: grpc, port: 7001, appProtocol: tcp}
    - {name: token-grpc, port: 7301, appProtocol: tcp}
{{- if ge (int .Values.replicas) 3 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "raftalloc.metadata" (list . "replica" "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftalloc.selector" (list . "replica") | nindent 6 }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "raftalloc.metadata" (list . "replica" "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-replicas
  # No replica is ready until the others run.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "raftalloc.selector" (list . "replica") | nindent 6 }}
  template:
    metadata:
      {{- $annotations := dict "checksum/config" (sha256sum $config) }}
      {{- include "raftalloc.podMetadata" (list . "replica" $annotations) | nindent 6 }}
    spec:
      {{- include "raftalloc.servicePod" . | nindent 6 }}
      automountServiceAccountToken: false
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels:
                    {{- include "raftalloc.selector" (list $ "replica") | nindent 20 }}
            {{- end }}
      {{- end }}
      containers:
        - name: replica
          {{- include "raftalloc.container" (list . .Values.resources) | nindent 10 }}
          {{- if .Values.maintenance }}
          {{- include "raftalloc.idle" . | nindent 10 }}
          {{- else }}
          command: [raftallocd, --config, /etc/raftalloc/config/cluster.yaml, --replica, $(POD_NAME)]
          # Replaying the log, or rewriting it under a new key, can take long.
          {{- include "raftalloc.startupProbe" . | nindent 10 }}
          livenessProbe:
            {{- include "raftalloc.probe" (list . "/healthz") | nindent 12 }}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            {{- include "raftalloc.probe" (list . "/readyz") | nindent 12 }}
            periodSeconds: 5
            failureThreshold: 2
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "raftalloc.clientEnv" . | nindent 12 }}
            {{- include "raftalloc.list" .Values.env | indent 12 }}
          ports:
            - {name: grpc, containerPort: 7001}
            - {name: raft, containerPort: 7101}
            - {name: token-grpc, containerPort: 7301}
            {{- if .Values.prometheus.enabled }}
            - {name: metrics, containerPort: 7201}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftalloc}
            - {name: config, mountPath: /etc/raftalloc/config, readOnly: true}
            {{- include "raftalloc.clientMounts" . | nindent 12 }}
            {{- include "raftalloc.keysMount" . | nindent 12 }}
            {{- include "raftalloc.list" .Values.extraVolumeMounts | indent 12 }}
      volumes:
        - {name: config, configMap: {name: {{ quote $name }}}}
        - {name: tmp, emptyDir: {}}
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ $name }}-replicas
                  items:
                    {{- $files := list "ca.pem" }}
                    {{- range until (int .Values.replicas) }}
                    {{- $files = concat $files (list (printf "%s-%d.pem" $name .) (printf "%s-%d-key.pem" $name .)) }}
                    {{- end }}
                    {{- include "raftalloc.items" $files | trim | nindent 20 }}
              # For `kubectl exec`. A replica's own key can already act for any principal.
              - secret:
                  name: {{ $name }}-admin
                  items:
                    {{- include "raftalloc.items" (list "client.pem" "client-key.pem") | trim | nindent 20 }}
        {{- include "raftalloc.keysVolume" . | nindent 8 }}
        {{- include "raftalloc.list" .Values.extraVolumes | indent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "raftalloc.claim" .Values.storage | nindent 8 }}
    {{- include "raftalloc.list" .Values.extraVolumeClaimTemplates | indent 4 }}
