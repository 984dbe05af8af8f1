"""Backtest a quota adjustment rule: when it would have fired, and with what effect."""

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.analytics.waits import WaitHistogram
from raftalloc.core.decide.quotas import current_quota_node, with_adjustment
from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quantities import unit_scale
from raftalloc.core.model.quotas.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.server.convert import quotas
from raftalloc.server.convert.events import detail_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import quotas_pb2
    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.model.quotas.adjustments import Adjustment
    from raftalloc.core.state.root import State

LISTED_EVENTS_MAX: Final = 1_000
"""Maximum adjustment events listed in a report. Further firings are only counted."""


@dataclass(frozen=True, slots=True)
class QuotaTrial:
    """A rule to add to a quota, replacing any rule of the same name."""

    quota: str
    rule: Adjustment

    @classmethod
    def from_proto(cls, quota: str, rule: quotas_pb2.Adjustment) -> QuotaTrial:
        """Build a trial from an API message. Raise InvalidRequest if the rule is invalid."""
        return cls(quota, quotas.parse_adjustments("rule", [rule])[0])

    def install_command(self, state: State) -> ApplyQuotas | None:
        """Return a command that adds the rule; None if it is present or the quota is absent."""
        quota = current_quota_node(state, self.quota)
        if quota is None or self.rule in quota.allowance.adjustments:
            return None
        return ApplyQuotas((with_adjustment(quota, self.rule),))

    def preserve_rule(self, command: ApplyQuotas) -> ApplyQuotas:
        """Rewrite a baseline quota change so that it keeps the rule."""
        nodes = (
            with_adjustment(node, self.rule) if node.name == self.quota else node
            for node in command.nodes
        )
        return replace(command, nodes=tuple(nodes))


class QuotaMetrics:
    """Accumulates one run's statistics for a quota and its descendants."""

    def __init__(self, quota: str) -> None:
        self.seen = False
        """Whether the quota existed at any point."""
        self._quota = quota
        self._waits = WaitHistogram()
        self._used: dict[str, int] = {}
        self._usage_integrals: dict[str, int] = {}
        self._since_ms = self._now_ms = 0
        self._adjustment_events: list[dict[str, Any]] = []
        self._fired = 0

    def add(self, state: State, events: Sequence[EventRecord]) -> None:
        """Record an entry's events, given the state after it."""
        self.advance(state.now_ms)
        quotas = state.quotas
        row = quotas.row(self._quota)
        if row < 0:
            self._used = {}
            return
        self.seen = True
        self._used = {
            name: quotas.charged(row, column) for column, name in enumerate(state.kinds.names)
        }
        for item in events:
            event = item.event
            if isinstance(event, Granted):
                if quotas.in_subtree(quotas.charged_row(event.agent_type), row):
                    self._waits.add(0, event.waited_ms)
            elif isinstance(event, QuotaAdjusted | AdjustmentEnded) and event.quota == self._quota:
                self._fired += isinstance(event, QuotaAdjusted)
                if len(self._adjustment_events) < LISTED_EVENTS_MAX:
                    detail = json.loads(detail_json(event))
                    self._adjustment_events.append(
                        {"at_ms": state.now_ms, "type": type(event).__name__, **detail}
                    )

    def advance(self, now_ms: int) -> None:
        """Integrate the current usage up to `now_ms`."""
        self._since_ms = self._since_ms or now_ms
        for kind, amount in self._used.items():
            self._usage_integrals[kind] = self._usage_integrals.get(kind, 0) + amount * (
                now_ms - self._now_ms
            )
        self._now_ms = now_ms

    def summarize(self, state: State) -> dict[str, Any]:
        """Return JSON statistics: times in seconds, mean usage in whole units."""
        span_ms = max(1, self._now_ms - self._since_ms)
        waits = self._waits
        row = state.quotas.row(self._quota)
        pending = [
            request
            for request in state.queue.requests.values()
            if state.quotas.in_subtree(state.quotas.charged_row(request.queued.agent_type), row)
        ]
        return {
            "granted": waits.count(0),
            "waiting": sum(request.remaining for request in pending),
            "waits_s": {
                "mean": waits.mean_ms(0) / 1000,
                "p50": waits.quantile_ms(0, 50) / 1000,
                "p99": waits.quantile_ms(0, 99) / 1000,
            },
            "used": {
                kind: total / span_ms / unit_scale(kind)
                for kind, total in self._usage_integrals.items()
                if total
            },
            "fired": self._fired,
            "adjusted": self._adjustment_events,
        }
