"""Say what one request waited for, from the blocker in its event."""

from typing import Final

from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import SCOPE_SEPARATOR, Blocker

_WORDING: Final = {
    blockers.RESOURCE: "free {kind}",
    blockers.POOL: "free {kind} in pool {name}",
    blockers.DEDICATED_POOL: "free {kind} outside the dedicated pool {name}",
    blockers.QUOTA: "the {kind} limit of quota {name}",
    blockers.AGENT_LIMIT: "the per-agent {kind} limit of quota {name}",
    blockers.BORROWING: "{kind} that quota {name} may borrow",
    blockers.BUDGET: "a {kind} budget of quota {name}",
    blockers.NODE_LOAD: "a node that is not throttled for {kind} load",
    blockers.PLACEMENT: "a node that matches its {kind}",
    blockers.PREEMPTION: "a restart after preemption",
    blockers.RESERVATION: "its reservation",
    blockers.UNKNOWN: "",
}


def describe_wait_cause(encoded: str) -> str:
    """Return the words that follow "waited for", or an empty string if no cause was recorded."""
    blocker = Blocker.decode(encoded)
    if blocker.type not in _WORDING:
        return encoded
    is_limit = blocker.type in (blockers.QUOTA, blockers.AGENT_LIMIT)
    kind = blocker.kind or ("allocation" if is_limit else "capacity")
    name = blocker.name.partition(SCOPE_SEPARATOR)[0]
    return _WORDING[blocker.type].format(kind=kind, name=name).rstrip()
