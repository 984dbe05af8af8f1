"""An index of the allocations that have a request rate, by who holds them."""

from bisect import bisect_left, insort
from dataclasses import dataclass, field

Owner = tuple[str, str, str]
"""(provider, principal, agent ID)."""


@dataclass(slots=True)
class RateHolders:
    """Allocation IDs by owner, in ascending order, and the reverse. `core.throttle.grants` fills it."""

    by_owner: dict[Owner, list[int]] = field(default_factory=dict)
    owners: dict[int, tuple[Owner, ...]] = field(default_factory=dict)

    def put(self, allocation_id: int, owners: tuple[Owner, ...]) -> None:
        """Replace an allocation's entries. Without owners, remove it."""
        for owner in self.owners.pop(allocation_id, ()):
            ids = self.by_owner[owner]
            del ids[bisect_left(ids, allocation_id)]
            if not ids:
                del self.by_owner[owner]
        for owner in owners:
            insort(self.by_owner.setdefault(owner, []), allocation_id)
        if owners:
            self.owners[allocation_id] = owners
