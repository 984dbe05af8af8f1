"""What is handed on of budgets, as naively as the rest of the second allocator: summed up at each question.

An allocation under a token takes what it may use until its end. A part takes all of it from the whole while it is open,
and what was taken of it once it is over.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CommandEnvelope, DelegateBudget, ReturnBudget
from raftalloc.core.model.events import BudgetDelegated, DelegationEnded
from raftalloc.core.state.delegations import EXPIRED, RETURNED

if TYPE_CHECKING:
    from tests.core.oracle.reference import Wish

FOR_EVER_MS = 1 << 62


@dataclass
class Handed:
    """A delegation."""

    made: BudgetDelegated
    over: bool = False


@dataclass
class Taken:
    """What an allocation under a token took: from a moment on so much, until an end. gone_ms: 0 while it lives."""

    delegation: int
    spans: list[tuple[int, dict[str, int], int]]
    gone_ms: int = 0

    def unit_ms(self, kind: str, from_ms: int = 0) -> int:
        """In all, or of that what lies after a moment."""
        stops = [begin for begin, _, _ in self.spans[1:]] + [self.gone_ms or FOR_EVER_MS]
        return sum(
            demand.get(kind, 0) * max(0, min(ends_ms, stop) - max(begin, from_ms))
            for (begin, demand, ends_ms), stop in zip(self.spans, stops, strict=True)
        )


@dataclass
class HandedOn:
    """What of a World is handed on, by id; and what was taken of it, by allocation."""

    handed: dict[int, Handed] = field(default_factory=dict)
    taken: dict[int, Taken] = field(default_factory=dict)
    now_ms: int = 0
    live: dict[int, Any] = field(default_factory=dict)

    def chain(self, agent_type: str) -> list[str]:
        raise NotImplementedError

    def least_left(self, quota: str, kind: str) -> Iterator[int]:
        raise NotImplementedError

    def note_taken(self) -> None:
        """After each event."""
        for ident, live in self.live.items():
            one = self.open(live.grant.wish.terms.budget)
            now = dict(live.grant.demand), live.ends_ms
            if ident in self.taken:
                spans = self.taken[ident].spans
                if spans[-1][1:] != now:
                    spans.append((self.now_ms, *now))
            elif one is not None:
                self.taken[ident] = Taken(one.made.delegation_id, [(self.now_ms, *now)])
        for ident, taken in self.taken.items():
            if ident not in self.live and not taken.gone_ms:
                taken.gone_ms = self.now_ms

    def open(self, token: str) -> Handed | None:
        """The one of a token that is not over."""
        found = [one for one in self.handed.values() if one.made.digest == token and not one.over]
        return found[0] if token and found else None

    def _used(self, ident: int, kind: str, from_ms: int = 0) -> int:
        """Taken by allocations under it and, of parts that are over, under them."""
        own = sum(
            each.unit_ms(kind, from_ms) for each in self.taken.values() if each.delegation == ident
        )
        return own + sum(
            self._used(part, kind, from_ms) for part, one in self._parts(ident) if one.over
        )

    def _parts(self, ident: int) -> list[tuple[int, Handed]]:
        return [(part, one) for part, one in self.handed.items() if one.made.parent == ident]

    def left_of(self, ident: int, kind: str) -> int:
        """In unit-ms."""
        given = [
            dict(one.made.amounts).get(kind, 0) * 1000
            for _, one in self._parts(ident)
            if not one.over
        ]
        whole = dict(self.handed[ident].made.amounts).get(kind, 0) * 1000
        return whole - sum(given) - self._used(ident, kind)

    def set_aside(self, quota: str, kind: str) -> int:
        """What others may not have of a quota: what is left of each delegation, and what is taken for times to come."""
        ahead = sum(
            taken.unit_ms(kind, self.now_ms)
            for taken in self.taken.values()
            if self._is_of(taken.delegation, quota, kind)
        )
        left = (
            self.left_of(ident, kind)
            for ident, one in self.handed.items()
            if not one.over and self._is_of(ident, quota, kind)
        )
        return ahead + sum(left)

    def _is_of(self, ident: int, quota: str, kind: str) -> bool:
        made = self.handed[ident].made
        return kind in dict(made.amounts) and quota in self.chain(made.quota)

    def over_delegation(self, wish: Wish, members: int, until_ms: int) -> list[tuple[str, str]]:
        """(quota, kind) of what a token does not cover until the end."""
        if not wish.terms.budget:
            return []
        one, chain = self.open(wish.terms.budget), self.chain(wish.agent_type)
        if one is None or one.made.quota not in chain:
            return [(chain[0], kind) for kind, _ in wish.demand]
        span_ms = until_ms - self.now_ms if until_ms else FOR_EVER_MS
        return [
            (one.made.quota, kind)
            for kind, amount in wish.demand
            if kind in dict(one.made.amounts)
            and self.left_of(one.made.delegation_id, kind)
            < -(-amount * members * span_ms // 1000) * 1000
        ]

    # -- what is asked and told --------------------------------------------------------------------

    def short_of(self, command: DelegateBudget, quota: str) -> list[str]:
        """Kinds of which less is there than is to be handed on."""
        parent = self.open(command.parent)
        short = []
        for kind, amount in command.amounts:
            if parent is not None:
                left = self.left_of(parent.made.delegation_id, kind)
            else:
                found = [
                    spare - self.set_aside(above, kind)
                    for above in self.chain(quota)
                    for spare in self.least_left(above, kind)
                ]
                left = min(found, default=0)
            if left < amount * 1000:
                short.append(kind)
        return short

    def handed_on_rightly(
        self, event: BudgetDelegated | DelegationEnded, asked: CommandEnvelope | None
    ) -> None:
        """No more than there was; and as much comes back as nobody has taken."""
        command = asked.command if asked else None
        if isinstance(event, BudgetDelegated):
            assert isinstance(command, DelegateBudget)
            assert self.short_of(command, event.quota) == []
            until_ms, above = self.now_ms + command.ttl_ms, self.handed.get(event.parent)
            if above is None:
                assert event.quota in self.chain(command.agent_type)
            else:
                assert event.quota == above.made.quota
                until_ms = min(until_ms, above.made.expires_ms)
            assert event.expires_ms == until_ms
            return
        one = self.handed[event.delegation_id]
        assert [part for _, part in self._parts(event.delegation_id) if not part.over] == []
        for kind, left in event.left:
            assert left == self.left_of(event.delegation_id, kind) // 1000
        if event.reason == EXPIRED:
            assert one.made.expires_ms <= self.now_ms
        else:
            assert event.reason == RETURNED
            assert isinstance(command, ReturnBudget)

    def not_handed_on(self, code: str, command: DelegateBudget) -> None:
        """A refusal is true."""
        if code == rejections.BUDGET_EXCEEDED:
            quotas = [command.quota] if command.quota else self.chain(command.agent_type)
            assert any(self.short_of(command, quota) for quota in quotas)
        elif code == rejections.KEY_REUSED:
            assert command.token in [one.made.digest for one in self.handed.values()]
        else:
            assert code == rejections.UNKNOWN_DELEGATION
            has_budget = any(
                list(self.least_left(quota, kind))
                for quota in self.chain(command.agent_type)
                for kind, _ in command.amounts
            )
            is_there = self.open(command.parent) if command.parent else has_budget
            assert command.quota or not is_there or len(command.amounts) > 1

    def none_is_late(self) -> None:
        for ident, one in self.handed.items():
            assert one.over or one.made.expires_ms > self.now_ms, f"delegation {ident} goes on"

    def take_delegation(self, event: BudgetDelegated | DelegationEnded) -> None:
        """Bring it up to date."""
        if isinstance(event, BudgetDelegated):
            self.handed[event.delegation_id] = Handed(event)
        else:
            self.handed[event.delegation_id].over = True
