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

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cmp_to_key

from raftalloc.core.fairshare.hierarchy import historical_usage
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.quotas.lending import UNSET
from raftalloc.core.state.quotas.shares import ZERO_SHARE, Share
from raftalloc.core.state.quotas.tree import DEFAULT, NO_LIMIT, ROOT
from raftalloc.core.state.root import State

WeightedDemand = tuple[int, int]
"""`(amount, weight)`. A demand of weight 0 receives only leftover capacity."""


@dataclass(frozen=True, slots=True)
class Member:
    """A recipient of a quota's entitlement: a child, or the quota itself if `is_direct`."""

    row: int
    weight: int
    demand: int
    nominal: int = 0
    is_direct: bool = False


class Entitlements:
    """The current entitlement of every quota to one resource kind."""

    def __init__(self, state: State, kind: int, waiting: dict[int, int]) -> None:
        """Compute entitlements. `waiting` maps quota rows to their direct pending demand."""
        self._state = state
        self._kind = kind
        self._waiting = waiting
        self._nominal: dict[int, int] = {}
        self._demand: dict[int, int] = {}
        self._shared_demand: dict[int, int] = {}
        self._entitlement: dict[int, Share] = {}
        rows = _top_down(state)
        for row in reversed(rows):
            self._aggregate(row)
        self._entitlement[rows[0]] = (max(0, min(self._capacity(rows), self._demand[rows[0]])), 1)
        for row in rows:
            self._distribute(row)

    def amount(self, row: int) -> int:
        """Return a quota's entitlement in canonical units, rounded down."""
        numerator, denominator = self._entitlement[row]
        return numerator // denominator

    def _capacity(self, rows: list[int]) -> int:
        """Return fleet capacity, capped by a closed root's quota, less idle private quota."""
        lending = self._state.quotas.lending
        kind = self._kind
        capacity = self._state.fleet.totals[kind]
        if not lending.active:
            return capacity
        if lending.nominal[rows[0], kind] != UNSET and not lending.soft_root:
            capacity = min(capacity, self._nominal[rows[0]])
        idle_private = (int(lending.private[row, kind]) - self._shared_demand[row] for row in rows)
        return capacity - sum(max(0, each) for each in idle_private)

    def _aggregate(self, row: int) -> None:
        """Total a subtree's nominal quota, demand, and demand not met by private quota."""
        quotas = self._state.quotas
        kind = self._kind
        lending = self._state.quotas.lending
        children = quotas.child_rows.get(row, {})
        demand = shared_demand = self._direct_demand(row)
        demand += sum(self._demand[child] for child in children)
        nominal = 0
        cap = quotas.limit.item(row, kind)
        if lending.active:
            nominal = max(0, int(lending.nominal[row, kind])) + sum(
                self._nominal[child] for child in children
            )
            if lending.borrowing[row, kind] != NO_LIMIT:
                cap = min(cap, nominal + int(lending.borrowing[row, kind]))
        for child in children:
            private = int(lending.private[child, kind]) if lending.active else 0
            shared_demand += max(0, self._shared_demand[child] - private)
        self._nominal[row] = nominal
        self._demand[row] = demand if row in quotas.soft else min(demand, cap)
        self._shared_demand[row] = min(shared_demand, self._demand[row])

    def _direct_demand(self, row: int) -> int:
        quotas = self._state.quotas
        kind = self._kind
        child_usage = sum(quotas.charged(child, kind) for child in quotas.child_rows.get(row, ()))
        return quotas.charged(row, kind) - child_usage + self._waiting.get(row, 0)

    def _members(self, row: int) -> list[Member]:
        """List a quota's members, replacing an unbounded `default` with its children."""
        quotas = self._state.quotas
        members = [Member(row, WEIGHT_ONE, self._direct_demand(row), is_direct=True)]
        for child in quotas.child_rows.get(row, ()):
            if self._is_transparent(child):
                members += self._members(child)
                continue
            members.append(
                Member(child, quotas.weights[child], self._demand[child], self._nominal[child])
            )
        return members

    def _is_transparent(self, row: int) -> bool:
        quotas = self._state.quotas
        kind = self._kind
        if quotas.names[row] != DEFAULT or quotas.limit.item(row, kind) != NO_LIMIT:
            return False
        return not quotas.lending.active or row not in quotas.lending.configured_rows

    def _distribute(self, row: int) -> None:
        """Divide a quota's entitlement among its members."""
        if self._is_transparent(row):
            return  # Its members were handled with its parent's.
        members, (numerator, denominator) = self._members(row), self._entitlement[row]
        # Scale by the entitlement's denominator to stay in integers.
        nominal = [
            (min(member.nominal, member.demand) * denominator, member.nominal) for member in members
        ]
        remaining = numerator - sum(amount for amount, _ in nominal)
        if remaining <= 0:
            shares = water_fill(numerator, nominal)
        else:
            unmet = [
                (member.demand * denominator - guaranteed, member.weight)
                for member, (guaranteed, _) in zip(members, nominal, strict=True)
            ]
            unmet = self._reweight_by_history(members, unmet)
            shares = [
                (guaranteed * scale + extra, scale)
                for (guaranteed, _), (extra, scale) in zip(
                    nominal, water_fill(remaining, unmet), strict=True
                )
            ]
        for member, (amount, scale) in zip(members, shares, strict=True):
            self._assign(row, member, (amount, scale * denominator))

    def _reweight_by_history(
        self, members: list[Member], unmet: list[WeightedDemand]
    ) -> list[WeightedDemand]:
        """Reduce the weights of members whose historical usage exceeds their share."""
        state = self._state
        factor = self._state.queue.settings.past_weight
        fleet = state.fleet.totals[self._kind]
        if not factor or not state.quotas.history.enabled or not fleet:
            return unmet
        weights = sum(weight for amount, weight in unmet if amount)
        reweighted = []
        for member, (amount, weight) in zip(members, unmet, strict=True):
            used, scale = self._historical_usage(member)
            by_weight = (WEIGHT_ONE + factor) * weight * fleet * scale
            reweighted.append((amount, max(0, by_weight - factor * used * weights)))
        return reweighted

    def _historical_usage(self, member: Member) -> tuple[int, int]:
        """Return a member's historical usage as `(numerator, denominator)`."""
        amounts, scale = historical_usage(self._state, member.row)
        used = amounts.get(self._kind, 0)
        if member.is_direct:
            children = self._state.quotas.child_rows.get(member.row, ())
            used -= sum(
                historical_usage(self._state, each)[0].get(self._kind, 0) for each in children
            )
        return used, scale

    def _assign(self, row: int, member: Member, share: Share) -> None:
        if not member.is_direct:
            self._entitlement[member.row] = share
        above = member.row if member.is_direct else self._state.quotas.parents[member.row]
        if above != row:  # A transparent `default` gets the sum of its members.
            numerator, denominator = self._entitlement.get(above, ZERO_SHARE)
            self._entitlement[above] = (
                numerator * share[1] + share[0] * denominator,
                denominator * share[1],
            )


def _top_down(state: State) -> list[int]:
    """Return all quota rows, parents before children."""
    found = [state.quotas.row(ROOT)]
    for row in found:
        found += state.quotas.child_rows.get(row, ())
    return found


def entitlements(state: State) -> dict[str, Vector]:
    """Return each quota's entitlement to every kind in use or requested, by quota name."""
    found: dict[str, dict[str, int]] = {name: {} for name in state.quotas.names if name}
    for kind, waiting in _pending_demand(state).items():
        name = state.kinds.names[kind]
        kind_entitlements = Entitlements(state, kind, waiting)
        for row in state.quotas.rows_in_order():
            found[state.quotas.names[row]][name] = kind_entitlements.amount(row)
    return {name: tuple(sorted(amounts.items())) for name, amounts in found.items()}


def _pending_demand(state: State) -> dict[int, dict[int, int]]:
    """Return pending demand by kind and quota row, with an entry for every kind in use."""
    quotas = state.quotas
    taken = quotas.used[quotas.row(ROOT)] + quotas.held[quotas.row(ROOT)]
    found: dict[int, dict[int, int]] = {
        kind: {} for kind in state.kinds.supplied_columns() if taken[kind]
    }
    for waiting in state.queue.requests.values():
        if waiting.queued.reservation_id:
            continue
        row = quotas.charged_row(waiting.queued.agent_type)
        for kind, amount in state.kinds.columns(waiting.queued.total(waiting.remaining)).items():
            rows = found.setdefault(kind, {})
            rows[row] = rows.get(row, 0) + amount
    return found


def water_fill(capacity: int, demands: Sequence[WeightedDemand]) -> list[Share]:
    """Divide a non-negative capacity by weighted max-min fairness in O(n log n)."""
    shares: list[Share] = [(0, 1)] * len(demands)
    remaining = _fill_subset(
        capacity, demands, [p for p, (_, weight) in enumerate(demands) if weight], shares
    )
    # Zero-weight demands share the remainder equally.
    equal_weights = [(amount, 1) for amount, _ in demands]
    _fill_subset(
        remaining, equal_weights, [p for p, (_, weight) in enumerate(demands) if not weight], shares
    )
    return shares


def _fill_subset(
    remaining: int, demands: Sequence[WeightedDemand], indexes: list[int], shares: list[Share]
) -> int:
    """Fill `shares` at `indexes` and return the remaining capacity."""

    def by_weight(one: int, other: int) -> int:
        return demands[one][0] * demands[other][1] - demands[other][0] * demands[one][1]

    weights = sum(demands[index][1] for index in indexes)
    # Sort by amount / weight: once one demand exceeds its share, all later ones do.
    order = sorted(indexes, key=cmp_to_key(by_weight))
    for number, index in enumerate(order):
        amount, weight = demands[index]
        if amount * weights > remaining * weight:
            for each in order[number:]:
                shares[each] = (remaining * demands[each][1], weights)
            return 0
        shares[index] = (amount, 1)
        remaining -= amount
        weights -= weight
    return remaining
