"""Tell which allocations a quota's GPU idle timeout may end. The leader measures the idleness."""

from raftalloc.core.preemption.notices import awaits_release
from raftalloc.core.state.root import State


def idle_timeout_ms(state: State, row: int) -> int:
    """Return the timeout of the nearest quota above an allocation that sets one, or 0."""
    quotas = state.quotas
    chain = quotas.chain(state.allocations.get(row, "quota"))
    timeouts = (quotas.specs[each].gpu_idle_timeout_ms for each in chain if each in quotas.specs)
    return next(filter(None, timeouts), 0)


def may_end_for_idleness(state: State, row: int) -> bool:
    """Exempt work that is non-preemptible, migrating or ending already, and Kubernetes pods."""
    get = state.allocations.get
    is_exempt = any(
        get(row, name) for name in ("protected", "replacement", "replaces", "preempt_ms")
    )
    return bool(idle_timeout_ms(state, row)) and not (is_exempt or awaits_release(state, row))
