"""Compare scheduler settings on one trace, changing one setting at a time.

Each variant is a fresh offline replay of the same tasks and fleet. The first is the baseline.
Preemption is included only if the trace has more than one priority.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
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
    UNCHANGED,
    SetQueue,
)
from raftalloc.core.model.quantities import unit_scale

MS_PER_MINUTE: Final = 60_000


@dataclass(frozen=True, slots=True)
class Variant:
    """One combination of scheduler settings."""

    policy: int = BEST_FIT
    order: int = PRIORITY_WITH_FAIRSHARE
    backfill: int = CONSERVATIVE
    preemption: int = NO_PREEMPTION
    ageing_ms: int = UNCHANGED

    def queue_command(self) -> SetQueue:
        """Build the command that applies these queue settings and leaves the rest unchanged."""
        return SetQueue(
            order=self.order,
            backfill=self.backfill,
            preemption=self.preemption,
            ageing_ms=self.ageing_ms,
        )

    def settings(self) -> dict[str, str]:
        """Return the settings under their user-facing names."""
        return {
            "policy": POLICY_NAMES[self.policy],
            "order": ORDER_NAMES[self.order],
            "backfill": BACKFILL_NAMES[self.backfill],
            "preemption": PREEMPTION_NAMES[self.preemption],
        }


def variants(priority_count: int, *, base: Variant | None = None) -> Iterator[Variant]:
    """Yield the baseline, then each variant that differs from it in one setting."""
    base = base or Variant()
    yield base
    for policy in POLICIES:
        if policy != base.policy:
            yield replace(base, policy=policy)
    for order in ORDERS:
        if order != base.order:
            yield replace(base, order=order)
    for backfill in BACKFILLS:
        if backfill != base.backfill:
            yield replace(base, backfill=backfill)
    if priority_count > 1 and base.preemption == NO_PREEMPTION:
        yield replace(base, preemption=LOWER_PRIORITY)


def build_row(variant: Variant, report: Mapping[str, Any]) -> dict[str, Any]:
    """Build a comparison table row from a run's report."""
    placed = report["placed"]
    names = ("placed", "rejected", "waiting", "waits_s", "utilisation", "preempted", "wall_s")
    return {
        **variant.settings(),
        **{name: report[name] for name in names},
        "jobs": report.get("jobs"),
        "preempted_per_grant": round(report["preempted"] / placed, 5) if placed else 0.0,
        "wasted_minutes": wasted_minutes(report),
    }


def wasted_minutes(report: Mapping[str, Any]) -> dict[str, float]:
    """Return the work lost to preemption, in unit-minutes per resource kind."""
    return {
        kind: round(amount / unit_scale(kind) / MS_PER_MINUTE, 1)
        for kind, amount in sorted(report.get("wasted_ms", {}).items())
    }


def describe_difference(row: Mapping[str, Any], base: Mapping[str, Any]) -> str:
    """Describe the settings that differ from `base`, or all of them for the baseline itself."""
    names = ("policy", "order", "backfill", "preemption")
    differing: Sequence[str] = [name for name in names if row[name] != base[name]]
    return ", ".join(f"{name} {row[name]}" for name in differing) or ", ".join(
        str(row[name]) for name in names if row[name] != "none"
    )
