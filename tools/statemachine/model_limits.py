"""Check that no grant passes a limit on a GPU model, counting the cards without the core's help."""

from collections.abc import Sequence

from raftalloc.core.model import events
from raftalloc.core.model.quotas.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.core.state.root import State

_MAY_EXCEED = (
    AdjustmentEnded,
    QuotaAdjusted,
    events.NodeRegistered,
    events.QuotaSet,
    events.ReservationOpened,
    events.Resized,
)
"""Events that can put a quota above its limit after a lawful grant."""


def check_model_limits(state: State, applied: Sequence[events.Event]) -> None:
    """Raise AssertionError if an entry's events granted a card beyond a hard limit."""
    if any(isinstance(event, _MAY_EXCEED) for event in applied):
        return
    quotas = state.quotas
    for event in applied:
        if not isinstance(event, events.Granted) or event.replaces or event.reservation_id:
            continue
        row = state.allocations.row(event.allocation_id)
        for quota in quotas.chain(quotas.row(event.agent_type)) if row >= 0 else ():
            if quota in quotas.soft or quota in quotas.burstable:
                continue
            for column, limit in quotas.effective_limits(quota).items():
                kind = state.kinds.names[column]
                if _units(state, row, kind):
                    used = _used(state, quota, kind)
                    assert used <= limit, f"{quotas.names[quota]} has {used} of {kind}: {event}"


def _used(state: State, quota: int, kind: str) -> int:
    get = state.allocations.get
    rows = state.allocations.rows.values()
    inside = [row for row in rows if state.quotas.in_subtree(get(row, "quota"), quota)]
    return sum(_units(state, row, kind) for row in inside if not get(row, "replaces"))


def _units(state: State, row: int, kind: str) -> int:
    """Return an allocation's units on cards of a model. The workload's models are single words."""
    allocations = state.allocations
    node = state.fleet.registered[allocations.get(row, "node")]
    cards = dict(enumerate(node.devices if node else ()))
    matching = [
        each for each in allocations.devices(row) if f"gpu:{cards.get(each)}".lower() == kind
    ]
    return len(matching) * allocations.get(row, "device_amount")
