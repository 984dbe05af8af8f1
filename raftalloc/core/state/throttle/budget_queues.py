"""An index of the holders that wait for each budget. Calls to different providers can share one."""

from bisect import bisect_left, insort
from dataclasses import dataclass, field

from raftalloc.core.model.throttling.throttle_events import RateDrawn

BudgetPlace = tuple[int, int, str, str]
"""(negated rank, start of the wait, holder, provider). The lowest goes first."""


def budget_place(record: RateDrawn) -> BudgetPlace:
    """Return a holder's position in the queue of its budget."""
    return -record.rank, record.budget_since_ms, record.holder, record.name


@dataclass(slots=True)
class BudgetQueues:
    """Derived from the holders' records, which `waiters` lists in order by `awaited_budget`."""

    waiters: dict[str, list[RateDrawn]] = field(default_factory=dict)

    def update(self, old: RateDrawn | None, new: RateDrawn | None) -> None:
        """Replace one holder's record."""
        if old and old.awaited_budget:
            queue = self.waiters[old.awaited_budget]
            del queue[bisect_left(queue, budget_place(old), key=budget_place)]
            if not queue:
                del self.waiters[old.awaited_budget]
        if new and new.awaited_budget:
            insort(self.waiters.setdefault(new.awaited_budget, []), new, key=budget_place)
