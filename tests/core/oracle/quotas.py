"""Reference model of quota limits."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.core.oracle.budgets import Spending
from tests.core.oracle.quota_spec import over_spec, window_over_spec
from tests.core.oracle.sums import amount_of, counts_as, with_implied_sums

if TYPE_CHECKING:
    from tests.core.oracle.reference import Request, Reservation

NO_END = 0


class Limits(Spending):
    """The part of `World` that checks quotas."""

    reservations: dict[int, Reservation]

    def charges(self, at_ms: int | None) -> Iterator[tuple[str, str, str, int]]:
        raise NotImplementedError

    def known_kinds(self) -> list[str]:
        raise NotImplementedError

    def limits_of(self, quota: str) -> dict[str, int]:
        """Return a quota's limits, including those that they imply on sums."""
        return with_implied_sums(self.quotas[quota].limits, self.known_kinds())

    def chain(self, agent_type: str | None) -> list[str]:
        """Return a type's quota and its ancestors. None stands for usage without a charge."""
        name = agent_type if agent_type in self.quotas or agent_type is None else "default"
        names = []
        while name:
            names.append(name)
            name = self.quotas[name].parent
        return names

    def charged(self, quota: str, kind: str, at_ms: int | None = None) -> int:
        """Return a subtree's usage of a kind or a sum."""
        charges = self.charges(at_ms)
        return sum(a for _, k, q, a in charges if counts_as(k, kind) and quota in self.chain(q))

    def booked_peak(self, quota: str, kind: str, until_ms: int) -> int:
        """Return the peak charge of the reservations that open before `until_ms`."""
        ahead = [
            w.made
            for w in self.reservations.values()
            if not w.open
            and quota in self.chain(w.made.agent_type)
            and (until_ms == NO_END or w.made.start_ms < until_ms)
        ]
        return max(
            (
                sum(
                    amount_of(m.demand, kind)
                    for m in ahead
                    if m.start_ms <= other.start_ms < m.end_ms
                )
                for other in ahead
            ),
            default=0,
        )

    def window_over_quota(self, request: Request, start_ms: int, end_ms: int) -> bool:
        """Return whether a quota forbids a reservation."""
        for quota in self.chain(request.agent_type):
            for kind, limit in self.limits_of(quota).items():
                amount = amount_of(request.demand, kind)
                full = self.window_usage(quota, kind, start_ms, end_ms) + amount
                if amount and full > limit and not self.quotas[quota].allowance.soft:
                    return True
        return window_over_spec(self, request, start_ms, end_ms)  # type: ignore[arg-type]  # World

    def window_usage(self, quota: str, kind: str, start_ms: int, end_ms: int) -> int:
        """Return the usage that lasts into a window, plus the peak of the bookings in it."""
        ahead = [w.made for w in self.reservations.values() if not w.open]
        starts = [m.start_ms for m in ahead if start_ms < m.start_ms < end_ms]
        booked = {t: self.booked_at(quota, kind, t) for t in (start_ms, *starts)}
        return self.charged(quota, kind, start_ms) - booked[start_ms] + max(booked.values())

    def booked_at(self, quota: str, kind: str, at_ms: int) -> int:
        return sum(
            amount_of(w.made.demand, kind)
            for w in self.reservations.values()
            if not w.open
            and w.made.start_ms <= at_ms < w.made.end_ms
            and quota in self.chain(w.made.agent_type)
        )

    def over_quota(self, request: Request, members: int, until_ms: int) -> list[tuple[str, str]]:
        """Return the (quota, kind) of each rule that forbids a request."""
        run = request, members, until_ms
        return self.over_limits(*run) + self.over_budget(*run)

    def over_limits(self, request: Request, members: int, until_ms: int) -> list[tuple[str, str]]:
        """Like `over_quota`, without budgets."""
        over = [
            (quota, kind)
            for quota in self.chain(request.agent_type)
            for kind, limit in self.limits_of(quota).items()
            if not self.quotas[quota].allowance.soft
            and (amount := amount_of(request.demand, kind))
            and self.charged(quota, kind)
            + self.booked_peak(quota, kind, until_ms)
            + amount * members
            > limit
        ]
        return over + over_spec(self, request, members, until_ms)
