"""One trace under many settings, one thing changed at a time: what comes of waits, use, preemption.

Every run is an embedded replay from nothing, with the same tasks on the same fleet. The first is the default; the
others differ from it in what their name says. Preemption is tried where the trace has more than one priority.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftalloc.core.model.commands import (
    BACKFILL_NAMES,
    BACKFILLS,
    BEST_FIT,
    CONSERVATIVE,
    LOWER_PRIORITY,
    NO_PREEMPTION,
    ORDER_NAMES,
    ORDERS,
    POLICIES,
    POLICY_NAMES,
    PREEMPTION_NAMES,
    PRIORITY_WITH_FAIRSHARE,
    SetQueue,
)
from raftalloc.core.model.quantities import scale_of

MS_PER_MINUTE: Final = 60_000


@dataclass(frozen=True, slots=True)
class Variant:
    """One way to serve a trace."""

    policy: int = BEST_FIT
    order: int = PRIORITY_WITH_FAIRSHARE
    backfill: int = CONSERVATIVE
    preemption: int = NO_PREEMPTION

    def queue(self) -> SetQueue:
        """As a command; the other settings are those of a new group."""
        return SetQueue(order=self.order, backfill=self.backfill, preemption=self.preemption)

    def settings(self) -> dict[str, str]:
        """By the names that people use."""
        return {
            "policy": POLICY_NAMES[self.policy],
            "order": ORDER_NAMES[self.order],
            "backfill": BACKFILL_NAMES[self.backfill],
            "preemption": PREEMPTION_NAMES[self.preemption],
        }


def variants(priorities: int, *, base: Variant | None = None) -> Iterator[Variant]:
    """The base, then what differs from it in one setting. priorities: how many the trace has."""
    base = base or Variant()
    yield base
    for policy in POLICIES:
        if policy != base.policy:
            yield Variant(policy, base.order, base.backfill, base.preemption)
    for order in ORDERS:
        if order != base.order:
            yield Variant(base.policy, order, base.backfill, base.preemption)
    for backfill in BACKFILLS:
        if backfill != base.backfill:
            yield Variant(base.policy, base.order, backfill, base.preemption)
    if priorities > 1 and base.preemption == NO_PREEMPTION:
        yield Variant(base.policy, base.order, base.backfill, LOWER_PRIORITY)


def row_of(variant: Variant, report: Mapping[str, Any]) -> dict[str, Any]:
    """A run as a row of the table, from its report."""
    placed = report["placed"]
    names = ("placed", "rejected", "waiting", "waits_s", "utilisation", "preempted", "wall_s")
    return {
        **variant.settings(),
        **{name: report[name] for name in names},
        "preempted_per_grant": round(report["preempted"] / placed, 5) if placed else 0.0,
        "wasted_minutes": wasted_minutes(report),
    }


def wasted_minutes(report: Mapping[str, Any]) -> dict[str, float]:
    """Kind -> units x minutes that victims had held, of a run in which somebody could be preempted."""
    return {
        kind: round(amount / scale_of(kind) / MS_PER_MINUTE, 1)
        for kind, amount in sorted(report.get("wasted_ms", {}).items())
    }


def changed(row: Mapping[str, Any], base: Mapping[str, Any]) -> str:
    """What a row does otherwise than the first; of the first, all of it."""
    names = ("policy", "order", "backfill", "preemption")
    differ: Sequence[str] = [name for name in names if row[name] != base[name]]
    return ", ".join(f"{name} {row[name]}" for name in differ) or ", ".join(
        str(row[name]) for name in names if row[name] != "none"
    )
