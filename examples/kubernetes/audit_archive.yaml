# Helm values that give each replica a volume for its audit archive.
config:
  storage: {archive_dir: /archive}
extraVolumeClaimTemplates:
  - metadata: {name: archive}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
extraVolumeMounts:
  - {name: archive, mountPath: /archive}
