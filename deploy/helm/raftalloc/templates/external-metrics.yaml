{{- if .Values.externalMetrics.enabled }}
{{- $name := include "raftalloc.name" . }}
{{- $role := print (include "raftalloc.globalName" .) ":certificates" }}
apiVersion: v1
kind: Service
metadata:
  {{- include "raftalloc.metadata" (list . "controller" "-metrics") | nindent 2 }}
spec:
  selector:
    {{- include "raftalloc.selector" (list . "controller") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https}
---
# The certificate Job sets caBundle.
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: v1beta1.external.metrics.k8s.io
  labels:
    {{- include "raftalloc.labels" (list . "controller") | nindent 4 }}
spec:
  group: external.metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  service: {name: {{ $name }}-metrics, namespace: {{ quote .Release.Namespace }}, port: 443}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels:
    {{- include "raftalloc.labels" (list . "certificates") | nindent 4 }}
rules:
  - apiGroups: [apiregistration.k8s.io]
    resources: [apiservices]
    resourceNames: [v1beta1.external.metrics.k8s.io]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels:
    {{- include "raftalloc.labels" (list . "certificates") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-certificates, namespace: {{ quote .Release.Namespace }}}
{{- end }}
