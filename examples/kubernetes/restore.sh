#!/bin/bash
# Restore the three replicas of the Helm release `raftalloc`, which must be in maintenance mode.
#
#   restore.sh raftalloc.20300101T000000Z.backup
#
# It collects the replicas' revocation files, restores on the backup volume, and moves the new directories
# into place. Each replica's former directory is kept as NAME.old. See docs/guides/helm.md.
# shellcheck disable=SC2016 # The pod's shell expands $POD_NAME.
set -eo pipefail
backup=${1:?name a backup on the backup volume}
kubectl -n raftalloc exec raftalloc-backups -- mkdir -p restored
for pod in raftalloc-0 raftalloc-1 raftalloc-2; do
  kubectl -n raftalloc exec $pod -- sh -c 'cd /var/lib/raftalloc; find . -maxdepth 1 -name "*.revocations" | tar -c -T -' |
    kubectl -n raftalloc exec -i raftalloc-backups -- tar -C restored -x
done
kubectl -n raftalloc exec raftalloc-backups -- env RAFTALLOC_STORAGE_DATA_DIR=/backups/restored \
  raftalloc restore "$backup" --config /etc/raftalloc/config/cluster.yaml
for pod in raftalloc-0 raftalloc-1 raftalloc-2; do
  kubectl -n raftalloc exec $pod -- sh -c 'cd /var/lib/raftalloc; [ ! -e $POD_NAME ] || mv -T $POD_NAME $POD_NAME.old'
  kubectl -n raftalloc exec raftalloc-backups -- tar -C restored -c $pod |
    kubectl -n raftalloc exec -i $pod -- tar -C /var/lib/raftalloc -x
done
kubectl -n raftalloc exec raftalloc-backups -- rm -r restored
