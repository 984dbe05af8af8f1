"""The stored form of a rejection."""

import dataclasses
from dataclasses import dataclass
from typing import Final

from raftalloc.base.frozen import fast_init


@dataclass(frozen=True, slots=True)
class UnreadyNode:
    """A node or provider that a request needs, but that accepts no work."""

    node_id: str
    condition: str  # Such as `lost`, `cordoned and lost` or `not-ready in Kubernetes`.
    is_busy: bool = False  # Even with the node ready, the request would wait for other work.


@dataclass(frozen=True, slots=True)
class ReservedQuota:
    """A reservation that keeps quota or capacity from a request. `start_ms` is 0 once it is open."""

    reservation_id: int
    name: str
    start_ms: int


@dataclass(frozen=True, slots=True)
class LateReservation:
    """A tentative reservation whose window has begun, and the quota that it awaits."""

    reservation_id: int
    name: str
    quota: str
    is_per_agent: bool


@dataclass(frozen=True, slots=True)
class AncestorLimit:
    """The limit of a quota above another one, and the amount that it still allows."""

    quota: str
    kind: str
    limit: int
    free: int


@fast_init
@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason a command was rejected.

    Only `code`, `field`, `subject` and `numbers` are stored with it. `blocker` is passed on to the
    `Refused` event. All other fields are details that are added to a reply.

    Attributes:
        subject: The ID, name or resource kind concerned.
        numbers: Named values in a fixed order. A name such as `asked.cpu` marks an amount in canonical units.
        lost_nodes: The lost nodes that tie up a quota.
        capacity: The eligible total of the kind that is short.
        in_the_way: The work that keeps a reservation's window tentative.
        reserved_nodes: The nodes that a draw rules out.
        lacks_workflow: Whether the budget concerned is the one that all work without a workflow shares.
        price: The prices at which a cost budget was checked.
    """

    code: str
    field: str = ""
    subject: str = ""
    numbers: tuple[tuple[str, int], ...] = ()
    lost_nodes: str = ""
    blocker: str = dataclasses.field(default="", compare=False, repr=False)
    unready: tuple[UnreadyNode, ...] = dataclasses.field(default=(), repr=False)
    reserved: ReservedQuota | None = dataclasses.field(default=None, repr=False)
    fits_tentatively: bool = dataclasses.field(default=False, repr=False)
    capacity: int = dataclasses.field(default=0, compare=False, repr=False)
    late: LateReservation | None = dataclasses.field(default=None, repr=False)
    subtypes: tuple[str, ...] = dataclasses.field(default=(), compare=False, repr=False)
    in_the_way: str = dataclasses.field(default="", compare=False, repr=False)
    reserved_nodes: str = dataclasses.field(default="", compare=False, repr=False)
    taints: tuple[str, ...] = dataclasses.field(default=(), compare=False, repr=False)
    nodes: str = dataclasses.field(default="", compare=False, repr=False)
    ancestor: AncestorLimit | None = dataclasses.field(default=None, compare=False, repr=False)
    lacks_workflow: bool = dataclasses.field(default=False, compare=False, repr=False)
    price: str = dataclasses.field(default="", compare=False, repr=False)

    def number(self, name: str) -> int:
        """Return the number called `name`, or 0."""
        for key, value in self.numbers:
            if key == name:
                return value
        return 0


NUMBER_MAX: Final = (1 << 63) - 1
"""Numbers are stored as int64. Larger values, such as a gang's total demand, are clamped to this."""
