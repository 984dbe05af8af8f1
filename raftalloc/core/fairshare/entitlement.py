"""Compute each quota's entitlement by hierarchical weighted max-min fairness.

A quota's demand is the usage plus the pending requests in its subtree, capped by its limit and by
its nominal quota plus borrowing limit. The root is entitled to the fleet, capped by its nominal
quota if set. Each entitlement is divided among the quota's children and its direct demand:

1. Each receives its demand up to its nominal quota. Oversubscribed nominal quotas scale down
   proportionally, and never up (as in HTCondor's group quotas).
2. Quota kept private by a lending limit stays with its owner, even when idle.
3. The remainder is shared by weight. With `past_weight` k, a normalized weight W becomes max(0, W +
   k * (W - U)), where U is historical usage as a fraction of the fleet (KAI Scheduler's time-based
   fair share).

Sharing uses water-filling (Bertsekas and Gallager, "Data Networks", 6.5.2) in exact fractions: no
quota receives more than its demand, and nothing is left over while demand remains. Doorman
documents the same algorithm as FAIR_SHARE but stops after two rounds.

Entitlements assume divisible, movable resources, so actual usage can differ until allocations end.
They are computed on request in O(quotas + pending requests) per kind.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cmp_to_key

from raftalloc.core.fairshare.hierarchy import past_use
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.lending import UNSET
from raftalloc.core.state.quotas import DEFAULT, NO_LIMIT, ROOT
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import NOTHING, Share

Want = tuple[int, int]
"""`(amount, weight)`. A demand of weight 0 receives only leftover capacity."""


@dataclass(frozen=True, slots=True)
class Member:
    """A recipient of a quota's entitlement: a child, or the quota itself if `is_direct`."""

    row: int
    weight: int
    wants: int
    own: int = 0
    itself: bool = False


class Entitlements:
    """The current entitlement of every quota to one resource kind."""

    def __init__(self, state: State, kind: int, waiting: dict[int, int]) -> None:
        """Compute entitlements. `waiting` maps quota rows to their direct pending demand."""
        self._state, self._kind, self._waiting = state, kind, waiting
        self._own: dict[int, int] = {}
        self._wants: dict[int, int] = {}
        self._passes: dict[int, int] = {}
        self._of: dict[int, Share] = {}
        rows = _top_down(state)
        for row in reversed(rows):
            self._look_at(row)
        self._of[rows[0]] = (max(0, min(self._capacity(rows), self._wants[rows[0]])), 1)
        for row in rows:
            self._share_out(row)

    def of(self, row: int) -> int:
        """Return a quota's entitlement in canonical units, rounded down."""
        part, whole = self._of[row]
        return part // whole

    def _capacity(self, rows: list[int]) -> int:
        """Return fleet capacity, capped by a closed root's quota, less idle private quota."""
        lending, kind = self._state.quotas.lending, self._kind
        capacity = self._state.fleet.totals[kind]
        if not lending.active:
            return capacity
        if lending.nominal[rows[0], kind] != UNSET and not lending.open_root:
            capacity = min(capacity, self._own[rows[0]])
        kept = (int(lending.private[row, kind]) - self._passes[row] for row in rows)
        return capacity - sum(max(0, each) for each in kept)

    def _look_at(self, row: int) -> None:
        """Total a subtree's nominal quota, demand, and demand not met by private quota."""
        quotas, kind, lending = self._state.quotas, self._kind, self._state.quotas.lending
        below = quotas.below.get(row, {})
        wants = passes = self._at_itself(row)
        wants += sum(self._wants[each] for each in below)
        own, most = 0, quotas.limit.item(row, kind)
        if lending.active:
            own = max(0, int(lending.nominal[row, kind])) + sum(self._own[each] for each in below)
            if lending.borrowing[row, kind] != NO_LIMIT:
                most = min(most, own + int(lending.borrowing[row, kind]))
        for each in below:
            private = int(lending.private[each, kind]) if lending.active else 0
            passes += max(0, self._passes[each] - private)
        self._own[row] = own
        self._wants[row] = wants if row in quotas.soft else min(wants, most)
        self._passes[row] = min(passes, self._wants[row])

    def _at_itself(self, row: int) -> int:
        quotas, kind = self._state.quotas, self._kind
        below = sum(quotas.taken(each, kind) for each in quotas.below.get(row, ()))
        return quotas.taken(row, kind) - below + self._waiting.get(row, 0)

    def _members(self, row: int) -> list[Member]:
        """List a quota's members, replacing an unbounded `default` with its children."""
        quotas = self._state.quotas
        found = [Member(row, WEIGHT_ONE, self._at_itself(row), itself=True)]
        for each in quotas.below.get(row, ()):
            if self._is_no_group(each):
                found += self._members(each)
                continue
            found.append(Member(each, quotas.weights[each], self._wants[each], self._own[each]))
        return found

    def _is_no_group(self, row: int) -> bool:
        quotas, kind = self._state.quotas, self._kind
        if quotas.names[row] != DEFAULT or quotas.limit.item(row, kind) != NO_LIMIT:
            return False
        return not quotas.lending.active or row not in quotas.lending.ruled

    def _share_out(self, row: int) -> None:
        """Divide a quota's entitlement among its members."""
        if self._is_no_group(row):
            return  # Its members were handled with its parent's.
        members, (part, whole) = self._members(row), self._of[row]
        # Scale by the entitlement's denominator to stay in integers.
        own = [(min(each.own, each.wants) * whole, each.own) for each in members]
        left = part - sum(amount for amount, _ in own)
        if left <= 0:
            given = fill(part, own)
        else:
            more = [
                (each.wants * whole - got, each.weight)
                for each, (got, _) in zip(members, own, strict=True)
            ]
            more = self._by_past_use(members, more)
            given = [
                (got * parts + besides, parts)
                for (got, _), (besides, parts) in zip(own, fill(left, more), strict=True)
            ]
        for each, (amount, parts) in zip(members, given, strict=True):
            self._give(row, each, (amount, parts * whole))

    def _by_past_use(self, members: list[Member], more: list[Want]) -> list[Want]:
        """Reduce the weights of members whose historical usage exceeds their share."""
        state, factor = self._state, self._state.queue.settings.past_weight
        fleet = state.fleet.totals[self._kind]
        if not factor or not state.quotas.past.on or not fleet:
            return more
        weights = sum(weight for amount, weight in more if amount)
        found = []
        for each, (amount, weight) in zip(members, more, strict=True):
            used, parts = self._used(each)
            by_weight = (WEIGHT_ONE + factor) * weight * fleet * parts
            found.append((amount, max(0, by_weight - factor * used * weights)))
        return found

    def _used(self, member: Member) -> tuple[int, int]:
        """Return a member's historical usage as `(numerator, denominator)`."""
        amounts, parts = past_use(self._state, member.row)
        used = amounts.get(self._kind, 0)
        if member.itself:
            below = self._state.quotas.below.get(member.row, ())
            used -= sum(past_use(self._state, each)[0].get(self._kind, 0) for each in below)
        return used, parts

    def _give(self, row: int, member: Member, share: Share) -> None:
        if not member.itself:
            self._of[member.row] = share
        above = member.row if member.itself else self._state.quotas.parents[member.row]
        if above != row:  # A transparent `default` gets the sum of its members.
            part, whole = self._of.get(above, NOTHING)
            self._of[above] = part * share[1] + share[0] * whole, whole * share[1]


def _top_down(state: State) -> list[int]:
    """Return all quota rows, parents before children."""
    found = [state.quotas.row(ROOT)]
    for row in found:
        found += state.quotas.below.get(row, ())
    return found


def entitlements(state: State) -> dict[str, Vector]:
    """Return each quota's entitlement to every kind in use or requested, by quota name."""
    found: dict[str, dict[str, int]] = {name: {} for name in state.quotas.names if name}
    for kind, waiting in _waiting(state).items():
        name = state.kinds.names[kind]
        of_kind = Entitlements(state, kind, waiting)
        for row in state.quotas.rows_in_order():
            found[state.quotas.names[row]][name] = of_kind.of(row)
    return {name: tuple(sorted(amounts.items())) for name, amounts in found.items()}


def _waiting(state: State) -> dict[int, dict[int, int]]:
    """Return pending demand by kind and quota row, with an entry for every kind in use."""
    quotas = state.quotas
    taken = quotas.used[quotas.row(ROOT)] + quotas.held[quotas.row(ROOT)]
    found: dict[int, dict[int, int]] = {kind: {} for kind in range(len(state.kinds)) if taken[kind]}
    for waiting in state.queue.requests.values():
        row = quotas.charged_row(waiting.queued.agent_type)
        for kind, amount in state.kinds.columns(waiting.queued.demand).items():
            rows = found.setdefault(kind, {})
            rows[row] = rows.get(row, 0) + amount * waiting.left
    return found


def fill(capacity: int, wants: Sequence[Want]) -> list[Share]:
    """Divide a non-negative capacity by weighted max-min fairness in O(n log n)."""
    given: list[Share] = [(0, 1)] * len(wants)
    left = _share_out(capacity, wants, [p for p, (_, weight) in enumerate(wants) if weight], given)
    # Zero-weight demands share the remainder equally.
    alike = [(amount, 1) for amount, _ in wants]
    _share_out(left, alike, [p for p, (_, weight) in enumerate(wants) if not weight], given)
    return given


def _share_out(left: int, wants: Sequence[Want], places: list[int], given: list[Share]) -> int:
    """Fill `shares` at `indexes` and return the remaining capacity."""

    def by_weight(one: int, other: int) -> int:
        return wants[one][0] * wants[other][1] - wants[other][0] * wants[one][1]

    weights = sum(wants[place][1] for place in places)
    # Sort by amount / weight: once one demand exceeds its share, all later ones do.
    order = sorted(places, key=cmp_to_key(by_weight))
    for number, place in enumerate(order):
        amount, weight = wants[place]
        if amount * weights > left * weight:
            for each in order[number:]:
                given[each] = (left * wants[each][1], weights)
            return 0
        given[place] = (amount, 1)
        left -= amount
        weights -= weight
    return left
