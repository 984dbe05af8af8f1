"""Invariants of the access control state and of the counts that its limits use."""

from collections import Counter
from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.state.root import State


def check_access(state: State) -> Iterator[str]:
    bindings = state.access.all_bindings()
    if not any(each.is_cluster_admin for each in bindings):
        yield "the cluster has no administrator"
    for each in work.counted(bindings, 1):
        if not state.access.permissions(each.role):
            yield f"{each.principal} is bound to the missing role {each.role}"
    for node_id in work.counted(state.access.node_owners, 1):
        if state.fleet.row(node_id) < 0:
            yield f"the missing node {node_id} has an owner"
    pending = work.counted(state.queue.requests.values(), 1)
    if Counter(each.queued.principal for each in pending) != state.queue.principal_counts:
        yield "the pending requests by principal are miscounted"
    if state.sessions.key_counts.total() != state.sessions.keys_count():
        yield "the idempotency keys by principal are miscounted"
    sessions = work.counted(state.sessions.sessions.values(), 1)
    if Counter(session.principal for session in sessions) != state.sessions.session_counts:
        yield "the sessions by principal are miscounted"
