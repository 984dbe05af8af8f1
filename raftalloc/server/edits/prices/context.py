"""The facts about a cluster on which the meaning of a price edit depends."""

from raftalloc.core.model.accounting.price_history import all_entries
from raftalloc.core.quota.earlier_spending import may_have_spent
from raftalloc.core.state.root import State


def edit_time_ms(state: State, clock_ms: int) -> int:
    """Return a time after all usage that is recorded, and after every change without a date."""
    changed = (each.effective_ms for each in all_entries(state.prices) if each.is_date_implied)
    return max(state.now_ms + 1, clock_ms, max(changed, default=0) + 1)


def has_usage(state: State) -> bool:
    """Return whether the cluster has a past that can be billed."""
    return may_have_spent(state) or bool(state.reservations.by_id)
