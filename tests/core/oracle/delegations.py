"""Reference model of delegated budgets.

An allocation is charged in advance until its end time. A child delegation costs its parent its full
amount while open, and only its actual spending once closed.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CommandEnvelope, DelegateBudget, ReturnBudget
from raftalloc.core.model.events import BudgetDelegated, DelegationEnded
from raftalloc.core.state.quotas.delegations import EXPIRED, RETURNED
from tests.core.oracle.sums import budgeted_amount

if TYPE_CHECKING:
    from tests.core.oracle.reference import Request

FOREVER_MS = 1 << 62


@dataclass
class Delegation:
    made: BudgetDelegated
    closed: bool = False


@dataclass
class Charges:
    """An allocation's charges as (start, demand, end time) spans. `gone_ms` is 0 while it is live."""

    delegation: int
    spans: list[tuple[int, dict[str, int], int]]
    gone_ms: int = 0

    def unit_ms(self, kind: str, from_ms: int = 0) -> int:
        stops = [begin for begin, _, _ in self.spans[1:]] + [self.gone_ms or FOREVER_MS]
        return sum(
            budgeted_amount(demand.items(), kind) * max(0, min(ends_ms, stop) - max(begin, from_ms))
            for (begin, demand, ends_ms), stop in zip(self.spans, stops, strict=True)
        )


@dataclass
class Delegations:
    """The part of `World` that tracks delegations."""

    delegations: dict[int, Delegation] = field(default_factory=dict)
    taken: dict[int, Charges] = field(default_factory=dict)
    now_ms: int = 0
    live: dict[int, Any] = field(default_factory=dict)

    def chain(self, agent_type: str) -> list[str]:
        raise NotImplementedError

    def least_left(self, quota: str, kind: str) -> Iterator[int]:
        raise NotImplementedError

    def original_of(self, live):
        """Return the allocation that this one replaces, while the migration lasts."""
        original = self.live.get(live.grant.replaces)
        return (
            original if original and original.replacement in (0, live.grant.allocation_id) else None
        )

    def record_charges(self) -> None:
        """Record the charges after an event."""
        for item_id, live in self.live.items():
            if self.original_of(live):
                continue
            delegation = self.open(live.grant.wish.terms.budget)
            now = dict(live.grant.demand), live.ends_ms
            if item_id in self.taken:
                spans = self.taken[item_id].spans
                if spans[-1][1:] != now:
                    spans.append((self.now_ms, *now))
            elif delegation is not None:
                self.taken[item_id] = Charges(delegation.made.delegation_id, [(self.now_ms, *now)])
        for item_id, taken in self.taken.items():
            if item_id not in self.live and not taken.gone_ms:
                taken.gone_ms = self.now_ms

    def open(self, token: str) -> Delegation | None:
        """Return a token's delegation unless it is closed."""
        found = [
            delegation
            for delegation in self.delegations.values()
            if delegation.made.digest == token and not delegation.closed
        ]
        return found[0] if token and found else None

    def _used(self, item_id: int, kind: str, from_ms: int = 0) -> int:
        """Sum the charges to a delegation and to its closed children."""
        own = sum(
            each.unit_ms(kind, from_ms)
            for each in self.taken.values()
            if each.delegation == item_id
        )
        return own + sum(
            self._used(child, kind, from_ms)
            for child, delegation in self._children(item_id)
            if delegation.closed
        )

    def _children(self, item_id: int) -> list[tuple[int, Delegation]]:
        return [
            (child, delegation)
            for child, delegation in self.delegations.items()
            if delegation.made.parent == item_id
        ]

    def left_of(self, item_id: int, kind: str) -> int:
        """Return the remainder in unit-ms."""
        given = [
            dict(delegation.made.amounts).get(kind, 0) * 1000
            for _, delegation in self._children(item_id)
            if not delegation.closed
        ]
        whole = dict(self.delegations[item_id].made.amounts).get(kind, 0) * 1000
        return whole - sum(given) - self._used(item_id, kind)

    def set_aside(self, quota: str, kind: str) -> int:
        """Return the part of a budget that delegations withhold from other requests."""
        ahead = sum(
            taken.unit_ms(kind, self.now_ms)
            for taken in self.taken.values()
            if self._is_of(taken.delegation, quota, kind)
        )
        return ahead + self.left_in_delegations(quota, kind)

    def left_in_delegations(self, quota: str, kind: str) -> int:
        """Return the unit-ms of a subtree's open delegations that no allocation has taken."""
        return sum(
            self.left_of(item_id, kind)
            for item_id, delegation in self.delegations.items()
            if not delegation.closed and self._is_of(item_id, quota, kind)
        )

    def _is_of(self, item_id: int, quota: str, kind: str) -> bool:
        made = self.delegations[item_id].made
        return kind in dict(made.amounts) and quota in self.chain(made.quota)

    def over_delegation(
        self, request: Request, members: int, until_ms: int
    ) -> list[tuple[str, str]]:
        """Return each (quota, kind) for which a token does not cover the whole run."""
        if not request.terms.budget:
            return []
        delegation, chain = self.open(request.terms.budget), self.chain(request.agent_type)
        if delegation is None or delegation.made.quota not in chain:
            return [(chain[0], kind) for kind, _ in request.demand]
        span_ms = until_ms - self.now_ms if until_ms else FOREVER_MS
        return [
            (delegation.made.quota, kind)
            for kind, _ in delegation.made.amounts
            if (amount := budgeted_amount(request.demand, kind))
            and self.left_of(delegation.made.delegation_id, kind)
            < -(-amount * members * span_ms // 1000) * 1000
        ]

    def short_of(self, command: DelegateBudget, quota: str) -> list[str]:
        """Return the kinds of which too little is left to delegate."""
        parent = self.open(command.parent)
        short = []
        for kind, amount in command.amounts:
            if parent is not None:
                left = self.left_of(parent.made.delegation_id, kind)
            else:
                found = [n for above in self.chain(quota) for n in self.least_left(above, kind)]
                left = min(found, default=0)
            if left < amount * 1000:
                short.append(kind)
        return short

    def check_delegation_event(
        self, event: BudgetDelegated | DelegationEnded, envelope: CommandEnvelope | None
    ) -> None:
        command = envelope.command if envelope else None
        if isinstance(event, BudgetDelegated):
            assert isinstance(command, DelegateBudget)
            assert self.short_of(command, event.quota) == []
            until_ms, above = self.now_ms + command.ttl_ms, self.delegations.get(event.parent)
            if above is None:
                assert event.quota in self.chain(command.agent_type)
            else:
                assert event.quota == above.made.quota
                until_ms = min(until_ms, above.made.expires_ms)
            assert event.expires_ms == until_ms
            return
        delegation = self.delegations[event.delegation_id]
        assert [child for _, child in self._children(event.delegation_id) if not child.closed] == []
        for kind, left in event.left:
            assert left == self.left_of(event.delegation_id, kind) // 1000
        if event.reason == EXPIRED:
            assert delegation.made.expires_ms <= self.now_ms
        else:
            assert event.reason == RETURNED
            assert isinstance(command, ReturnBudget)

    def check_delegation_rejection(self, code: str, command: DelegateBudget) -> None:
        if code == rejections.BUDGET_EXCEEDED:
            quotas = [command.quota] if command.quota else self.chain(command.agent_type)
            assert any(self.short_of(command, quota) for quota in quotas)
        elif code == rejections.KEY_REUSED:
            assert command.token in [
                delegation.made.digest for delegation in self.delegations.values()
            ]
        else:
            assert code == rejections.UNKNOWN_DELEGATION
            has_budget = any(
                list(self.least_left(quota, kind))
                for quota in self.chain(command.agent_type)
                for kind, _ in command.amounts
            )
            is_there = self.open(command.parent) if command.parent else has_budget
            assert command.quota or not is_there or len(command.amounts) > 1

    def check_delegations_expired(self) -> None:
        for item_id, delegation in self.delegations.items():
            assert delegation.closed or delegation.made.expires_ms > self.now_ms, (
                f"delegation {item_id} should have expired"
            )

    def apply_delegation_event(self, event: BudgetDelegated | DelegationEnded) -> None:
        if isinstance(event, BudgetDelegated):
            self.delegations[event.delegation_id] = Delegation(event)
        else:
            self.delegations[event.delegation_id].closed = True
