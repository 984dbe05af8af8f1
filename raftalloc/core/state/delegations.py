"""Budgets that agents hand on: a DELEGATION is a part of a quota's budget, spent by whoever presents its token.

A token is a secret; the state knows only its digest. Nothing is measured: what an allocation may use until its end is
taken off at its grant (so it needs a duration), and what it does not use comes back when it ends. So a delegation can
not be overspent, whoever leads and however late an end is noticed. A delegation may be handed on in parts, which are
taken off it in the same way. When it is over, what is left goes back to where it came from: at once, and of what still
runs under it when that ends.

Amounts in records are unit-seconds, kept ones unit-ms (`budgets`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftalloc.core.model.events import BudgetDelegated
from raftalloc.core.model.quota_spec import SECOND_MS

DELEGATIONS_MAX: Final = 4_096
RETURNED: Final = "RETURNED"
EXPIRED: Final = "EXPIRED"


@dataclass(slots=True)
class Delegation:
    """left: unit-ms that may still be taken, by kind. closed: it is over, and something runs under it still.

    Derived from what runs under it: `rate`, canonical units by kind; `ends`, the sum of amount x end; `holders`.
    """

    made: BudgetDelegated
    left: dict[str, int]
    closed: bool = False
    rate: dict[str, int] = field(default_factory=dict)
    ends: dict[str, int] = field(default_factory=dict)
    holders: int = 0

    def unspent(self, kind: str, now_ms: int) -> int:
        """What is left, and what is taken off for times to come. In unit-ms."""
        ahead = self.ends.get(kind, 0) - self.rate.get(kind, 0) * now_ms
        return self.left.get(kind, 0) + max(0, ahead)


class Delegations:
    """All there are, by id and by the digest of their token; and their ids by the quota whose budget they are of."""

    __slots__ = ("by_id", "by_quota", "by_token")

    def __init__(self) -> None:
        """Start without any."""
        self.by_id: dict[int, Delegation] = {}
        self.by_quota: dict[str, dict[int, None]] = {}
        self.by_token: dict[str, Delegation] = {}

    def add(self, event: BudgetDelegated) -> Delegation:
        """A new one, with nothing taken off."""
        one = Delegation(event, {kind: amount * SECOND_MS for kind, amount in event.amounts})
        self.by_id[event.delegation_id] = self.by_token[event.digest] = one
        self.by_quota.setdefault(event.quota, {})[event.delegation_id] = None
        return one

    def open(self, token: str) -> Delegation | None:
        """The one of a token, if it is not over."""
        found = self.by_token.get(token)
        return None if found is None or found.closed else found

    def give_back(self, delegation_id: int, amounts: Mapping[str, int]) -> None:
        """To a delegation; of one that is over to the one above. What nobody above is left for is the quota's again."""
        one = self.by_id.get(delegation_id)
        while one is not None and one.closed:
            one = self.by_id.get(one.made.parent)
        for kind, amount in amounts.items() if one is not None else ():
            assert one is not None, "it has just been looked at"
            one.left[kind] += amount

    def below(self, delegation_id: int) -> list[int]:
        """Those that are not over and were made of it, and itself, the latest first: so each before what it is of."""
        found = {delegation_id: None}
        for ident, one in self.by_id.items():  # ids rise, and a part is made after the whole
            if one.made.parent in found:
                found[ident] = None
        return [ident for ident in reversed(found) if not self.by_id[ident].closed]

    def forget_idle(self, delegation_id: int) -> None:
        """Drop what is over, once nothing runs under it or under a part of it."""
        one = self.by_id.get(delegation_id)
        while one is not None and one.closed and not one.holders:
            if any(other.made.parent == one.made.delegation_id for other in self.by_id.values()):
                return
            of_quota = self.by_quota[one.made.quota]
            del self.by_id[one.made.delegation_id], self.by_token[one.made.digest]
            del of_quota[one.made.delegation_id]
            if not of_quota:
                del self.by_quota[one.made.quota]
            one = self.by_id.get(one.made.parent)

    def parts(self) -> list[list[object]]:
        """What cannot be derived, beside the events, for a snapshot. What may not fit 64 bits is text."""
        return [
            [[[kind, str(left)] for kind, left in one.left.items()], one.closed]
            for one in self.by_id.values()
        ]

    def restore(
        self, events: Sequence[BudgetDelegated], parts: Sequence[Sequence[list[list[str]]]]
    ) -> None:
        """The inverse."""
        for event, (left, closed) in zip(events, parts, strict=True):
            one = self.add(event)
            one.left = {kind: int(amount) for kind, amount in left}
            one.closed = bool(closed)

    def set_aside(self, below: Mapping[str, None], kind: str, now_ms: int) -> Iterator[int]:
        """What of a kind is handed on and not spent, of the budgets of these quotas. In unit-ms."""
        for one in self.by_id.values():
            if one.made.quota in below:
                yield one.unspent(kind, now_ms)
