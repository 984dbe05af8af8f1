"""Backtest a quota adjustment rule: when it would have fired, and with what effect."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.analytics.waits import Waits
from raftalloc.core.decide.quotas import as_it_is, ruled
from raftalloc.core.model.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quantities import scale_of
from raftalloc.server.convert import quotas
from raftalloc.server.convert.events import detail_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import quotas_pb2
    from raftalloc.core.model.adjustments import Adjustment
    from raftalloc.core.model.events import Happened
    from raftalloc.core.state.root import State

TOLD_MAX: Final = 1_000
"""Maximum adjustment events listed in a report. Further firings are only counted."""


@dataclass(frozen=True, slots=True)
class Trial:
    """A rule to add to a quota, replacing any rule of the same name."""

    quota: str
    rule: Adjustment

    @classmethod
    def of(cls, quota: str, rule: quotas_pb2.Adjustment) -> Trial:
        """Build a trial from an API message. Raise InvalidRequest if the rule is invalid."""
        return cls(quota, quotas.adjustments("rule", [rule])[0])

    def missing(self, state: State) -> ApplyQuotas | None:
        """Return a command that adds the rule; None if it is present or the quota is absent."""
        node = as_it_is(state, self.quota)
        if node is None or self.rule in node.allowance.adjustments:
            return None
        return ApplyQuotas((ruled(node, self.rule),))

    def changed(self, command: ApplyQuotas) -> ApplyQuotas:
        """Rewrite a baseline quota change so that it keeps the rule."""
        nodes = (
            ruled(node, self.rule) if node.name == self.quota else node for node in command.nodes
        )
        return replace(command, nodes=tuple(nodes))


class QuotaFigures:
    """Accumulates one run's statistics for a quota and its descendants."""

    def __init__(self, quota: str) -> None:
        self.seen = False
        """Whether the quota existed at any point."""
        self._quota = quota
        self._waits = Waits()
        self._used: dict[str, int] = {}
        self._sums: dict[str, int] = {}
        self._since_ms = self._now_ms = 0
        self._told: list[dict[str, Any]] = []
        self._fired = 0

    def add(self, state: State, happened: Sequence[Happened]) -> None:
        """Record an entry's events, given the state after it."""
        self.finish(state.now_ms)
        quotas = state.quotas
        row = quotas.row(self._quota)
        if row < 0:
            self._used = {}
            return
        self.seen = True
        self._used = {
            name: quotas.taken(row, column) for column, name in enumerate(state.kinds.names)
        }
        for item in happened:
            event = item.event
            if isinstance(event, Granted):
                if quotas.is_below(quotas.charged_row(event.agent_type), row):
                    self._waits.add(0, event.waited_ms)
            elif isinstance(event, QuotaAdjusted | AdjustmentEnded) and event.quota == self._quota:
                self._fired += isinstance(event, QuotaAdjusted)
                if len(self._told) < TOLD_MAX:
                    detail = json.loads(detail_json(event))
                    self._told.append(
                        {"at_ms": state.now_ms, "type": type(event).__name__, **detail}
                    )

    def finish(self, now_ms: int) -> None:
        """Integrate the current usage up to `now_ms`."""
        self._since_ms = self._since_ms or now_ms
        for kind, amount in self._used.items():
            self._sums[kind] = self._sums.get(kind, 0) + amount * (now_ms - self._now_ms)
        self._now_ms = now_ms

    def figures(self, state: State) -> dict[str, Any]:
        """Return JSON statistics: times in seconds, mean usage in whole units."""
        span_ms, waits = max(1, self._now_ms - self._since_ms), self._waits
        row = state.quotas.row(self._quota)
        waiting = [
            one
            for one in state.queue.requests.values()
            if state.quotas.is_below(state.quotas.charged_row(one.queued.agent_type), row)
        ]
        return {
            "granted": waits.count(0),
            "waiting": sum(one.left for one in waiting),
            "waits_s": {
                "mean": waits.mean_ms(0) / 1000,
                "p50": waits.quantile_ms(0, 50) / 1000,
                "p99": waits.quantile_ms(0, 99) / 1000,
            },
            "used": {
                kind: total / span_ms / scale_of(kind)
                for kind, total in self._sums.items()
                if total
            },
            "fired": self._fired,
            "adjusted": self._told,
        }
