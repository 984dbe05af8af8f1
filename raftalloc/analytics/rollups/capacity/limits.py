"""Follow quota limits and their use, to tell whether one holds a request back."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.analytics.rollups.frames import AMOUNT, Columns, Names, aggregate
from raftalloc.analytics.rollups.measures import KIND, PATH
from raftalloc.core.model.events import BudgetRenewed, QuotaDeleted, QuotaSet
from raftalloc.core.model.quotas.adjustments import LIMIT, AdjustmentEnded, QuotaAdjusted
from raftalloc.core.model.scheduling.blockers import QUOTA, Blocker
from raftalloc.core.quota.durations import combine

LimitEvent = QuotaSet | QuotaDeleted | QuotaAdjusted | AdjustmentEnded | BudgetRenewed


class QuotaLimits:
    """The configured quotas, with their effective limits."""

    def __init__(self) -> None:
        self.quotas: dict[str, QuotaSet] = {}
        self._used: Counter[tuple[str, str]] = Counter()

    def apply(self, event: LimitEvent) -> str:
        """Return the name of the quota if its rules have changed, and otherwise an empty string."""
        if isinstance(event, QuotaSet | QuotaDeleted):
            before = self.quotas.pop(event.name, None)
            if isinstance(event, QuotaSet) and not event.implicit:
                self.quotas[event.name] = replace(event, version=0)
            return event.name if self.quotas.get(event.name) != before else ""
        quota = self.quotas.get(event.quota)
        if quota and not isinstance(event, BudgetRenewed) and event.target == LIMIT:
            limits = dict(quota.limits) | dict(event.after)
            self.quotas[quota.name] = replace(quota, limits=tuple(limits.items()))
        return event.quota

    def default_duration_ms(self, path: Sequence[str]) -> int:
        """Return the duration of a request that names none, for a path that ends in its quota."""
        configured = (name for name in reversed(path) if name in self.quotas)
        return combine((name, self.quotas[name].allowance) for name in configured).default_ms

    def charge(self, changes: Columns, names: Names) -> None:
        sums = names.frame(
            aggregate({name: changes[name] for name in (PATH, KIND, AMOUNT)}, (AMOUNT,))
        )
        for path, kind, amount in zip(*map(sums.decode, (PATH, KIND, AMOUNT)), strict=True):
            for name in path:
                self._used[name, kind] += amount
                if not self._used[name, kind]:
                    del self._used[name, kind]

    def used(self, name: str, kind: str) -> int:
        return self._used[name, kind]

    def is_firm(self, name: str) -> bool:
        """Return whether a quota's limits are known and cannot be exceeded."""
        quota = self.quotas.get(name)
        return quota is not None and not (quota.allowance.soft or quota.allowance.burst)

    def find_reached(self, need: Need, path: Sequence[str]) -> Blocker | None:
        """Return the nearest limit that a request would exceed. GPU models are not followed."""
        for name in filter(self.is_firm, reversed(path)):
            for kind, limit in self.quotas[name].limits:
                amount = dict(need.demand).get(kind, 0) * need.members
                if amount and self._used[name, kind] + amount > limit:
                    return Blocker(QUOTA, kind, name)
        return None
