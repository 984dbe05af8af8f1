# See docs/guides/helm.md. Unknown keys are rejected.

# For a parent chart's `condition`. This chart does not read it.
enabled: true

# No image is published. Build deploy/Dockerfile and push it to your registry.
image:
  repository: raftalloc
  tag: ""  # Default: the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: []  # Names of Secrets.

# The prefix of all object names, and the cluster ID. Default: the release name, with "-raftalloc"
# unless it contains that word. It cannot change after the first install.
fullnameOverride: ""
clusterDomain: cluster.local
# The address that the servers bind. Use "::" in an IPv6 cluster.
listenHost: 0.0.0.0

# Raft members. After the first install, run `raftalloc replica remove` before lowering this, and
# `replica add` after raising it.
replicas: 3
resources:
  requests: {cpu: "1", memory: 1Gi}
# Each replica's volume, which outlives the release. Events and rollups take up to 10 GiB each.
storage:
  size: 30Gi
  className: ""  # Default: the cluster's default class.

# Replica options, quotas and providers; see docs/reference/configuration.md.
# `queue`, `limits` and `providers` apply only to a new cluster.
config:
  logging: {format: json}
  queue: {preemption: lower_priority}
# The contents of a set-up file, up to 128 KiB; see docs/guides/configure.md. A Job applies it on every
# install and upgrade. It deletes nothing, and restarts no replica.
setup: {}
# Further environment variables of the replicas, such as OTEL_EXPORTER_OTLP_ENDPOINT or RAFTALLOC_UPGRADE_RULES.
env: []
# Further volumes of the replicas, such as one for config.storage.archive_dir. A claim template gives
# each replica its own, but Kubernetes does not allow templates to change in a StatefulSet.
extraVolumes: []
extraVolumeClaimTemplates: []
extraVolumeMounts: []

# Placement of all pods. `affinity` applies to the replicas, and replaces the default preference for
# separate nodes and zones.
nodeSelector: {}
tolerations: []
priorityClassName: ""
affinity: {}
podAnnotations: {}
podLabels: {}
# The image's user. Set the IDs to null on a platform that assigns its own.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001

# Give the replicas, controller, proxy and UI a PriorityClass of their own, so that no tenant's pod
# evicts them. It applies only if the controller is enabled and priorityClassName is empty.
createPriorityClass: true

# The Service for clients: port 7001 takes certificates, and 7301 bearer tokens.
service:
  type: ClusterIP
  annotations: {}

certificates:
  # An existing Secret with ca.pem and ca-key.pem. Default: a new CA.
  caSecret: ""
  # Further DNS names and IP addresses that lead to the replicas, such as a load balancer's.
  hosts: []
  # Principals that each get a Secret NAME-client-PRINCIPAL. `raftalloc auth bind` gives them a role.
  clients: []
  # When to renew certificates that expire within 30 days.
  schedule: "17 3 * * *"

encryption:
  # An existing Secret whose entry `keys` encrypts the volumes and backups.
  secret: ""

prometheus:
  # Serve /metrics on the pod network, at port 7201. It has no TLS or authentication.
  enabled: false
  # Objects for the Prometheus Operator: one scrapes the pods, and the other holds the alerts.
  podMonitor: false
  rules: false
  # Labels by which your Prometheus selects those objects, such as `release: kube-prometheus-stack`.
  labels: {}

# `raftalloc kubernetes`: node discovery, pod scheduling and ResourceQuotas.
controller:
  enabled: true
  # One instance acts, and the others stand by.
  replicas: 1
  args: []
  env: []
  resources:
    requests: {cpu: 250m, memory: 384Mi}

# Adds the scheduling gate to new pods in namespaces with the label raftalloc.io/gate=enabled.
# It needs Kubernetes 1.36, or 1.34 with the feature MutatingAdmissionPolicy.
admissionPolicy:
  enabled: false

# The controller's metrics for HorizontalPodAutoscalers. A Kubernetes cluster can have only one
# provider of external metrics, so leave this off beside KEDA or another adapter.
externalMetrics:
  enabled: false

ui:
  enabled: true
  # Further names for the UI's certificate. It refuses requests for any other host.
  hosts: []
  # An existing kubernetes.io/tls Secret to use instead of a certificate from the cluster's CA.
  tlsSecret: ""
  env: []
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 50m, memory: 192Mi}

# `raftalloc proxy`: leases over HTTP, and rate limits and budgets by base URL; see docs/guides/proxy.md.
proxy:
  enabled: false
  replicas: 2
  # By the name of their rate limit. `llm: false` limits any other HTTP API by requests.
  # A key for an http URL other than loopback needs `allowPlaintextKey: true`.
  #   openai:
  #     url: https://api.openai.com
  #     apiKeySecret: {name: provider-keys, key: openai}
  upstreams: {}
  # How long a stopping pod lets its calls finish.
  drainSeconds: 120
  args: []
  env: []
  # For example, a private upstream's CA, named by SSL_CERT_FILE.
  extraVolumes: []
  extraVolumeMounts: []
  # As for the UI.
  hosts: []
  tlsSecret: ""
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 250m, memory: 256Mi}

backup:
  enabled: true
  schedule: "0 */6 * * *"
  # The number of backups to keep. Fewer are kept if the volume is too small.
  keep: 8
  # A Job that takes longer fails, so that the next one can run.
  activeDeadlineSeconds: 7200
  # An existing PersistentVolumeClaim to use instead of a new one.
  existingClaim: ""
  storage:
    size: ""  # Default: the size of the existing claim, or 150Gi for a new one.
    className: ""

# The certificate, role, backup and upgrade check Jobs.
jobs:
  resources:
    requests: {cpu: 100m, memory: 192Mi}

# Run idle containers instead of the replicas and suspend backups, to repair or restore the volumes.
maintenance: false
