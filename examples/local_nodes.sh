#!/bin/sh
# A hook for `raftalloc autoscale` whose "machines" are node agents on this host:
#     raftalloc pool create burst cpu=2 --max 3
#     raftalloc autoscale --command examples/local_nodes.sh
set -eu
mkdir -p nodes
pid_file="nodes/$RAFTALLOC_NODE_ID.pid"
case "$RAFTALLOC_ACTION" in
create)
    raftalloc agent --node-id "$RAFTALLOC_NODE_ID" --capacity cpu=2 >"nodes/$RAFTALLOC_NODE_ID.log" 2>&1 &
    echo $! >"$pid_file"
    ;;
delete)
    # The node may never have been created, or may be gone already.
    if [ -f "$pid_file" ]; then
        kill "$(cat "$pid_file")" 2>/dev/null || true
        rm "$pid_file"
    fi
    ;;
esac
