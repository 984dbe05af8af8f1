"""Budget delegations: portions of a quota's budget that a token's bearer can spend.

The token is secret; the state stores only its digest. An allocation prepays for its full duration,
which it must therefore declare, and is refunded if it ends early. A delegation thus cannot be
overspent, even across leader changes or late timers. Child delegations are prepaid in the same way.
When a delegation ends, its balance returns to its source immediately, and refunds follow as its
allocations end.

Events use unit-seconds; balances here use unit-ms (one unit of a kind for one millisecond).

Example: a delegation has 100 GPU-seconds. An allocation of 2 GPUs for 30 s leaves 40 `remaining`.
After 10 s, `unspent` is 40 + 2 * 20 = 80. A release at that time makes `remaining` 80 too.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftalloc.core.model.events import BudgetDelegated
from raftalloc.core.model.quantities import base_kind
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.resources.sum_kinds import has_kubernetes_name, sum_kind_of

DELEGATIONS_MAX: Final = 4_096
# The reasons for which a delegation ends.
RETURNED: Final = "RETURNED"
EXPIRED: Final = "EXPIRED"


@dataclass(slots=True)
class Delegation:
    """The balance of one delegation.

    Attributes:
        event: Its creation. `event.parent` is the delegation that funds it, or 0 if the quota does.
        remaining: Unit-ms not yet paid to allocations or child delegations, by kind.
        closed: The delegation has ended but still has allocations or children.
        covers_subtypes: It was created under the rule `kinds_cover_subtypes`.
        rate: Canonical units in use, by kind. Derived.
        weighted_ends: Sum of amount * end time over its allocations, by kind. Derived.
        allocation_count: Number of active allocations. Derived.
    """

    event: BudgetDelegated
    remaining: dict[str, int]
    closed: bool = False
    covers_subtypes: bool = False
    rate: dict[str, int] = field(default_factory=dict)
    weighted_ends: dict[str, int] = field(default_factory=dict)
    allocation_count: int = 0

    def paying_kinds(self, kind: str) -> list[str]:
        """Return the delegated kinds whose balances pay for a requested kind.

        Only the kind's name decides, so that a refund goes to the balances that were charged.
        """
        kinds = [kind]
        is_summed = self.covers_subtypes and sum_kind_of(kind) and not has_kubernetes_name(kind)
        if is_summed and base_kind(kind) != kind:
            kinds.append(base_kind(kind))
        return [each for each in kinds if each in self.remaining]

    def unspent(self, kind: str, now_ms: int) -> int:
        """Return the balance plus prepaid future usage, in unit-ms."""
        # This is the sum of amount * (end - now), without visiting the allocations.
        prepaid = self.weighted_ends.get(kind, 0) - self.rate.get(kind, 0) * now_ms
        return self.remaining.get(kind, 0) + max(0, prepaid)


class Delegations:
    """Delegations indexed by ID, token digest and source quota."""

    __slots__ = ("by_id", "by_quota", "by_token")

    def __init__(self) -> None:
        self.by_id: dict[int, Delegation] = {}
        self.by_quota: dict[str, dict[int, None]] = {}
        self.by_token: dict[str, Delegation] = {}  # By digest.

    def add(self, event: BudgetDelegated) -> Delegation:
        """Create a delegation with its full balance."""
        delegation = Delegation(event, {kind: amount * SECOND_MS for kind, amount in event.amounts})
        self.by_id[event.delegation_id] = delegation
        self.by_token[event.digest] = delegation
        self.by_quota.setdefault(event.quota, {})[event.delegation_id] = None
        return delegation

    def find_open(self, token: str) -> Delegation | None:
        """Return the delegation for a token digest, or None if unknown or closed."""
        delegation = self.by_token.get(token)
        return None if delegation is None or delegation.closed else delegation

    def credit(self, delegation_id: int, amounts: Mapping[str, int]) -> None:
        """Add signed amounts to a delegation, or to its nearest open ancestor if it is closed.

        With no open ancestor, the amounts return to the quota. That needs no update, since the quota
        sets aside only what `unspent_amounts` yields.
        """
        delegation = self.by_id.get(delegation_id)
        while delegation is not None and delegation.closed:
            delegation = self.by_id.get(delegation.event.parent)
        if delegation is None:
            return
        for kind, amount in amounts.items():
            delegation.remaining[kind] += amount

    def open_subtree(self, delegation_id: int) -> list[int]:
        """Return the IDs of the open delegations in a subtree, children before parents."""
        subtree = {delegation_id: None}
        for other_id, delegation in self.by_id.items():  # Ascending IDs: parents come first.
            if delegation.event.parent in subtree:
                subtree[other_id] = None
        return [other_id for other_id in reversed(subtree) if not self.by_id[other_id].closed]

    def prune(self, delegation_id: int) -> None:
        """Remove a delegation and its ancestors while they are closed, unused and childless."""
        delegation = self.by_id.get(delegation_id)
        while delegation is not None and delegation.closed and not delegation.allocation_count:
            if self._has_children(delegation.event.delegation_id):
                return
            self._remove(delegation.event)
            delegation = self.by_id.get(delegation.event.parent)

    def _has_children(self, delegation_id: int) -> bool:
        return any(other.event.parent == delegation_id for other in self.by_id.values())

    def _remove(self, event: BudgetDelegated) -> None:
        del self.by_id[event.delegation_id]
        del self.by_token[event.digest]
        del self.by_quota[event.quota][event.delegation_id]
        if not self.by_quota[event.quota]:
            del self.by_quota[event.quota]

    def to_snapshot(self) -> list[list[object]]:
        """Serialize balances and flags. Balances may exceed 64 bits, so use strings."""
        return [
            [
                [[kind, str(remaining)] for kind, remaining in delegation.remaining.items()],
                delegation.closed,
                *([True] if delegation.covers_subtypes else []),  # Older rules store two items.
            ]
            for delegation in self.by_id.values()
        ]

    def restore(
        self, events: Sequence[BudgetDelegated], parts: Sequence[Sequence[list[list[str]]]]
    ) -> None:
        """Load delegations from their creation events and the output of `to_snapshot`."""
        for event, (remaining, closed, *covers_subtypes) in zip(events, parts, strict=True):
            delegation = self.add(event)
            delegation.remaining = {kind: int(amount) for kind, amount in remaining}
            delegation.closed = bool(closed)
            delegation.covers_subtypes = bool(covers_subtypes)

    def unspent_amounts(
        self, quota_names: Mapping[str, None], kind: str, now_ms: int
    ) -> Iterator[int]:
        """Yield the unspent unit-ms of each delegation from the given quotas."""
        for delegation in self.by_id.values():
            if delegation.event.quota in quota_names:
                yield delegation.unspent(kind, now_ms)
