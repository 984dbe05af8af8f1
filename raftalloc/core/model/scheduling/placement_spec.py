"""Placement requirements other than demand and GPU models.

Spread and affinity rules count the active allocations that carry a label (a key-value pair). Every
allocation implicitly has the labels `agent`, `agent_type` and `workflow`. A topology domain is the
set of nodes that share an attribute value, such as a rack or zone. With an empty attribute key,
each node is its own domain.

Storage format, nested in `Allocate` and `Queued`: append fields with defaults; never rename or
reorder them.
"""

from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.former_grants import FormerGrant

Label = tuple[str, str]

IMPLIED_LABELS: Final = ("agent", "agent_type", "workflow")

ROLES_MAX: Final = 32

GANG_ANY: Final = 0
GANG_PACK: Final = 1
GANG_SPREAD: Final = 2
GANG_STRICT_PACK: Final = 3
GANG_STRICT_SPREAD: Final = 4
GANG_LAYOUT_NAMES: Final = {
    GANG_ANY: "any",
    GANG_PACK: "pack",
    GANG_SPREAD: "spread",
    GANG_STRICT_PACK: "strict_pack",
    GANG_STRICT_SPREAD: "strict_spread",
}


@dataclass(frozen=True, slots=True)
class Constraint:
    """A condition on a node attribute.

    `IN` and `NOT_IN` take a list of values, comparisons take one decimal number, and `EXISTS` and
    `NOT_EXISTS` take none.
    """

    key: str
    operator: int
    values: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Toleration:
    """Permission to use nodes with a matching taint. An empty `key` or `values` matches any."""

    key: str = ""
    values: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Spread:
    """A topology spread constraint.

    The number of allocations with `label` may differ by at most `max_skew` between the domains of
    attribute `key`. If `soft` is set, violating nodes rank last instead of being excluded.
    """

    key: str
    label: Label
    max_skew: int = 1
    soft: bool = False


@dataclass(frozen=True, slots=True)
class Affinity:
    """A requirement to share a domain of attribute `key` with an allocation that has `label`.

    If no allocation has the label but the request does, any domain is allowed. `anti` requires a
    domain without such an allocation. If `soft` is set, violating nodes rank last instead of being
    excluded.
    """

    key: str
    label: Label
    anti: bool = False
    soft: bool = False


@dataclass(frozen=True, slots=True)
class Alternative:
    """A fallback demand and its acceptable GPU models."""

    demand: Vector
    gpu_models: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class GangRole:
    """Members of a gang whose requirements replace those of the request."""

    count: int
    demand: Vector
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    tolerations: tuple[Toleration, ...] = ()


def member_demands(
    demand: Vector, members: int, roles: tuple[GangRole, ...]
) -> list[tuple[Vector, int]]:
    """Return each demand and its number of members, in member order."""
    others = [(role.demand, role.count) for role in roles]
    return [(demand, members - sum(count for _, count in others)), *others]


def total_demand(demand: Vector, members: int, roles: tuple[GangRole, ...]) -> Vector:
    """Sum the demands of `members`, which include all those of `roles`."""
    totals: dict[str, int] = {}
    for each, count in member_demands(demand, members, roles) if roles else [(demand, members)]:
        for kind, amount in each:
            totals[kind] = totals.get(kind, 0) + amount * count
    return tuple(totals.items())


@dataclass(frozen=True, slots=True)
class PlacementSpec:
    """A request's optional placement requirements.

    Attributes:
        pool: Required value of the node attribute `pool`; empty means any.
        scorers: (policy name, weight) pairs that replace the request's policy.
        labels: Labels to attach to the allocations.
        alternatives: Fallbacks tried in order if the primary demand cannot start.
        gang_min: Minimum members needed to start a gang; 0 means all.
        gang_layout: Distribution over the domains of `gang_key`. Pack prefers few domains and
            spread balances over many. The strict variants require a single domain, or a separate
            domain per member.
        budget: Digest of a budget delegation token.
        exclusive: Reject the request if its agent has a live allocation or such a pending request.
        await_release: Keep a preempted allocation until it is released.
        non_preempting: Never preempt or reclaim for this request.
        roles: The last members of a gang, where they differ from the request.
        unplaced: Charge node resources to quotas only, until `Rebind` names a node.
        subpriority: The order within the priority class, if `has_subpriority`. See `grades`.
        providers: The providers that must supply the kinds which they offer.
        constrains_providers: Whether the request's constraints select providers instead of nodes. The
            state machine sets it for a request without node resources.
        gpu_memory_mib: The memory that the primary demand needs on one card, or 0. Until `card_range` is
            set, the demand's GPU amount is only an estimate. See `scheduler.size_options`.
        card_range: The least and most MiB of an acceptable card, or empty for any card. The state machine
            sets it when it converts `gpu_memory_mib` to a share.
        non_migratable: Never grant the allocation a replacement.
        former_grants: The lost grants whose withheld GPUs the request may have. The state machine sets it.
        same_process: Whether a requeued request is for the victim's process. The state machine sets it.
    """

    pool: str = ""
    scorers: tuple[tuple[str, int], ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    labels: tuple[Label, ...] = ()
    spread: tuple[Spread, ...] = ()
    affinity: tuple[Affinity, ...] = ()
    alternatives: tuple[Alternative, ...] = ()
    gang_min: int = 0
    gang_layout: int = GANG_ANY
    gang_key: str = ""
    budget: str = ""
    exclusive: bool = False
    await_release: bool = False
    non_preempting: bool = False
    roles: tuple[GangRole, ...] = ()
    unplaced: bool = False
    has_subpriority: bool = False
    subpriority: int = 0
    providers: tuple[str, ...] = ()
    constrains_providers: bool = False
    gpu_memory_mib: int = 0
    card_range: tuple[int, ...] = ()
    non_migratable: bool = False
    former_grants: tuple[FormerGrant, ...] = ()
    same_process: bool = False

    def without_size(self) -> PlacementSpec:
        """Return the spec for an alternative or a further role, to which GPU memory does not apply."""
        return replace(self, gpu_memory_mib=0, card_range=()) if self.gpu_memory_mib else self

    @property
    def has_open_share(self) -> bool:
        """Whether the GPU amount still depends on the card."""
        return self.gpu_memory_mib > 0 and not self.card_range

    @property
    def has_options(self) -> bool:
        """Whether a grant's amounts may differ from the primary demand."""
        return bool(self.alternatives) or self.has_open_share

    @property
    def has_topology_rules(self) -> bool:
        """Whether placement depends on the locations of other allocations."""
        return bool(self.spread or self.affinity)

    @property
    def is_placement_sensitive(self) -> bool:
        """Whether even a grant to another request can make this one fit."""
        return bool(self.spread or self.affinity or self.roles)

    @property
    def is_simple(self) -> bool:
        """Whether only capacity or quota for a single demand can block the request."""
        return not (
            self.spread or self.affinity or self.has_options or self.roles or self.former_grants
        )


NO_PLACEMENT_SPEC: Final = PlacementSpec()


@dataclass(frozen=True, slots=True)
class TypicalDemand:
    """A common demand and the number of active allocations that have it."""

    demand: Vector
    count: int
