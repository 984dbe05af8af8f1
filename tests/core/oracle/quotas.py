"""Quotas, as naively as the rest of the second allocator: every charge is summed up again at each question."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.core.oracle.budgets import Spending
from tests.core.oracle.quota_spec import over_allowance, window_over_allowance

if TYPE_CHECKING:
    from tests.core.oracle.reference import Window, Wish

FOR_EVER = 0


class Limits(Spending):
    """What of a World decides whether a quota allows something."""

    windows: dict[int, Window]

    def charges(self, at_ms: int | None) -> Iterator[tuple[str, str, str, int]]:
        raise NotImplementedError

    def chain(self, agent_type: str) -> list[str]:
        """The quota nodes that a type is checked at, from its own up."""
        name = agent_type if agent_type in self.quotas else "default"
        names = []
        while name:
            names.append(name)
            name = self.quotas[name].parent
        return names

    def charged(self, quota: str, kind: str) -> int:
        return sum(a for _, k, q, a in self.charges(None) if k == kind and quota in self.chain(q))

    def booked_peak(self, quota: str, kind: str, until_ms: int) -> int:
        """The most that windows ahead, which open before until_ms, will charge to a quota at once."""
        ahead = [
            w.made
            for w in self.windows.values()
            if not w.open
            and quota in self.chain(w.made.agent_type)
            and (until_ms == FOR_EVER or w.made.start_ms < until_ms)
        ]
        return max(
            (
                sum(
                    dict(m.demand).get(kind, 0)
                    for m in ahead
                    if m.start_ms <= other.start_ms < m.end_ms
                )
                for other in ahead
            ),
            default=0,
        )

    def window_over_quota(self, wish: Wish, start_ms: int, end_ms: int) -> bool:
        """Whether a limit is passed by what is still there at the start, the fullest of what is booked, and this."""
        for quota in self.chain(wish.agent_type):
            limits = dict(self.quotas[quota].limits)
            for kind, amount in wish.demand:
                full = self.fullest(quota, kind, start_ms, end_ms) + amount
                if full > limits.get(kind, full) and not self.quotas[quota].allowance.soft:
                    return True
        return window_over_allowance(self, wish, start_ms, end_ms)  # type: ignore[arg-type]  # World

    def fullest(self, quota: str, kind: str, start_ms: int, end_ms: int) -> int:
        """What of a quota is still taken when a window opens, with the fullest of what is booked in it."""
        ahead = [w.made for w in self.windows.values() if not w.open]
        starts = [m.start_ms for m in ahead if start_ms < m.start_ms < end_ms]
        booked = {t: self.booked_at(quota, kind, t) for t in (start_ms, *starts)}
        charges = self.charges(start_ms)
        there = sum(a for _, k, q, a in charges if k == kind and quota in self.chain(q))
        return there - booked[start_ms] + max(booked.values())

    def booked_at(self, quota: str, kind: str, at_ms: int) -> int:
        """What windows ahead charge to a quota at a moment."""
        return sum(
            dict(w.made.demand).get(kind, 0)
            for w in self.windows.values()
            if not w.open
            and w.made.start_ms <= at_ms < w.made.end_ms
            and quota in self.chain(w.made.agent_type)
        )

    def over_quota(self, wish: Wish, members: int, until_ms: int) -> list[tuple[str, str]]:
        """(quota, kind) of each rule that does not allow it."""
        over = [
            (quota, kind)
            for quota in self.chain(wish.agent_type)
            for kind, amount in wish.demand
            if not self.quotas[quota].allowance.soft
            and (limit := dict(self.quotas[quota].limits).get(kind)) is not None
            and self.charged(quota, kind)
            + self.booked_peak(quota, kind, until_ms)
            + amount * members
            > limit
        ]
        over += over_allowance(self, wish, members, until_ms)  # type: ignore[arg-type]  # World
        return over + self.over_budget(wish, members, until_ms)
