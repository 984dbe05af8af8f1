"""Budget delegations: portions of a quota's budget that a token's bearer can spend.

The token is secret; the state stores only its digest. An allocation prepays for its full duration,
which it must therefore declare, and is refunded if it ends early. A delegation thus cannot be
overspent, even across leader changes or late timers. Child delegations are prepaid in the same way.
When a delegation ends, its balance returns to its source immediately, and refunds follow as its
allocations end.

Events use unit-seconds; balances here use unit-ms.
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
    """The balance of one delegation.

    Attributes:
        remaining: Uncommitted unit-ms, by kind.
        closed: The delegation has ended but still has allocations or children.
        rate: Canonical units in use, by kind. Derived.
        weighted_ends: Sum of amount * end time over its allocations, by kind. Derived.
        allocation_count: Number of active allocations. Derived.
    """

    made: BudgetDelegated
    left: dict[str, int]
    closed: bool = False
    rate: dict[str, int] = field(default_factory=dict)
    ends: dict[str, int] = field(default_factory=dict)
    holders: int = 0

    def unspent(self, kind: str, now_ms: int) -> int:
        """Return the balance plus prepaid future usage, in unit-ms."""
        ahead = self.ends.get(kind, 0) - self.rate.get(kind, 0) * now_ms
        return self.left.get(kind, 0) + max(0, ahead)


class Delegations:
    """Delegations indexed by ID, token digest and source quota."""

    __slots__ = ("by_id", "by_quota", "by_token")

    def __init__(self) -> None:
        self.by_id: dict[int, Delegation] = {}
        self.by_quota: dict[str, dict[int, None]] = {}
        self.by_token: dict[str, Delegation] = {}

    def add(self, event: BudgetDelegated) -> Delegation:
        """Create a delegation with its full balance."""
        one = Delegation(event, {kind: amount * SECOND_MS for kind, amount in event.amounts})
        self.by_id[event.delegation_id] = self.by_token[event.digest] = one
        self.by_quota.setdefault(event.quota, {})[event.delegation_id] = None
        return one

    def open(self, token: str) -> Delegation | None:
        """Return the delegation for a token digest, or None if unknown or closed."""
        found = self.by_token.get(token)
        return None if found is None or found.closed else found

    def give_back(self, delegation_id: int, amounts: Mapping[str, int]) -> None:
        """Add signed amounts to a delegation, or to its nearest open ancestor if it is closed.

        With no open ancestor, the amounts implicitly return to the quota.
        """
        one = self.by_id.get(delegation_id)
        while one is not None and one.closed:
            one = self.by_id.get(one.made.parent)
        for kind, amount in amounts.items() if one is not None else ():
            assert one is not None, "the loop runs only if a delegation was found"
            one.left[kind] += amount

    def below(self, delegation_id: int) -> list[int]:
        """Return the IDs of the open delegations in a subtree, children before parents."""
        found = {delegation_id: None}
        for ident, one in self.by_id.items():  # Ascending IDs: parents come first.
            if one.made.parent in found:
                found[ident] = None
        return [ident for ident in reversed(found) if not self.by_id[ident].closed]

    def forget_idle(self, delegation_id: int) -> None:
        """Remove a delegation and its ancestors while they are closed, unused and childless."""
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
        """Serialize balances and closed flags. Balances may exceed 64 bits, so use strings."""
        return [
            [[[kind, str(left)] for kind, left in one.left.items()], one.closed]
            for one in self.by_id.values()
        ]

    def restore(
        self, events: Sequence[BudgetDelegated], parts: Sequence[Sequence[list[list[str]]]]
    ) -> None:
        """Load delegations from their creation events and the output of `to_snapshot`."""
        for event, (left, closed) in zip(events, parts, strict=True):
            one = self.add(event)
            one.left = {kind: int(amount) for kind, amount in left}
            one.closed = bool(closed)

    def set_aside(self, below: Mapping[str, None], kind: str, now_ms: int) -> Iterator[int]:
        """Yield the unspent unit-ms of each delegation from the given quotas."""
        for one in self.by_id.values():
            if one.made.quota in below:
                yield one.unspent(kind, now_ms)
