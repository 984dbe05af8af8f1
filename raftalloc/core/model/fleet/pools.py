"""Commands and events of resource pools.

A node or provider belongs to the pool that its `pool` attribute names. Defining the pool adds a
placement policy, a list of tenants or a node template. Storage format: append fields with defaults;
never rename or reorder them.
"""

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import Vector

POOL_ATTRIBUTE: Final = "pool"
POOLS_MAX: Final = 1_000
CREATE: Final = 0
"""The expected version of a pool that must not exist yet."""

KEEP: Final = 1
DRAIN: Final = 2
PREEMPT: Final = 3
RUNNING_WORK_NAMES: Final = {KEEP: "keep", DRAIN: "drain", PREEMPT: "preempt"}

ORDERED: Final = "ORDERED"
ACTIVE: Final = "ACTIVE"
IDLE: Final = "IDLE"
REMOVING: Final = "REMOVING"
REMOVED: Final = "REMOVED"
"""The stages of a node that the autoscaler manages."""

LOST: Final = "LOST"
MISMATCHED: Final = "MISMATCHED"
TIMED_OUT: Final = "TIMED_OUT"
FAILED: Final = "FAILED"
MOVED: Final = "MOVED"
"""Reasons for its removal, besides `IDLE`, `events.DRAINED` and `events.NODE_REMOVED`."""


@dataclass(frozen=True, slots=True)
class SetPool:
    """Create or replace a pool's definition. `PoolSet` documents the fields.

    `version` is the expected current version, `CREATE`, or `quota_spec.ANY_VERSION`.
    """

    name: str
    version: int = CREATE
    policy: int = 0
    dedicated_to: tuple[str, ...] = ()
    capacity: Vector = ()
    devices: tuple[str, ...] = ()
    attributes: tuple[tuple[str, str], ...] = ()
    min_nodes: int = 0
    max_nodes: int = 0
    cooldown_ms: int = 0
    startup_ms: int = 0
    preference: int = 0
    consolidate: bool = False


@dataclass(frozen=True, slots=True)
class DeletePool:
    """Delete an unused pool."""

    name: str


@dataclass(frozen=True, slots=True)
class MoveNodes:
    """Move nodes or providers into `pool`, or out of any pool if it is empty.

    Attributes:
        running: The action for allocations that are not allowed in the new pool.
        timeout_ms: Time after which those that are still there end; 0 means never.
    """

    node_ids: tuple[str, ...]
    pool: str
    running: int = KEEP
    timeout_ms: int = 0


@dataclass(frozen=True, slots=True)
class ScalePool:
    """Order and retire nodes to bring an elastic pool to its desired size."""

    name: str


@dataclass(frozen=True, slots=True)
class AbandonOrder:
    """Give up on an ordered node that could not be created."""

    node_id: str


@dataclass(frozen=True, slots=True)
class ConfirmRemoval:
    """Forget a retired node whose machine has been deleted."""

    node_id: str


@dataclass(frozen=True, slots=True)
class PoolSet:
    """A pool was created or updated.

    Attributes:
        name: Pool name.
        version: Log index of the change.
        policy: Placement policy of the requests that name the pool, or 0 to use their own.
        dedicated_to: Quota subtrees that may use the pool; empty means all.
        capacity: Resources of the node template; empty unless the pool is elastic.
        devices: One model name per GPU of the template.
        attributes: Attributes of the template.
        min_nodes: Smallest size of an elastic pool.
        max_nodes: Largest size of an elastic pool.
        cooldown_ms: Time that a node must be idle before it is removed.
        startup_ms: Time that an ordered node has to register.
        preference: Among the pools that suit a request, the highest grows first.
        consolidate: Whether work is migrated off nodes that the pool can do without.
    """

    name: str
    version: int
    policy: int = 0
    dedicated_to: tuple[str, ...] = ()
    capacity: Vector = ()
    devices: tuple[str, ...] = ()
    attributes: tuple[tuple[str, str], ...] = ()
    min_nodes: int = 0
    max_nodes: int = 0
    cooldown_ms: int = 0
    startup_ms: int = 0
    preference: int = 0
    consolidate: bool = False


@dataclass(frozen=True, slots=True)
class PoolDeleted:
    """A pool was deleted.

    Attributes:
        name: Pool name.
    """

    name: str


@dataclass(frozen=True, slots=True)
class NodeMoved:
    """A node or provider was moved to a pool, and stays there when it registers again.

    Attributes:
        node_id: The node or provider.
        pool: The new pool; empty means none.
        previous: The former pool.
    """

    node_id: str
    pool: str
    previous: str


@dataclass(frozen=True, slots=True)
class PoolEviction:
    """The scheduler tried to clear a moved node of the allocations that may not use its new pool.

    Attributes:
        node_id: The node or provider.
        eviction_id: The preemptor named in its victims' notices.
        preempts: Whether preemptible allocations are preempted instead of migrated.
        deadline_ms: Time when the remaining allocations end, or 0 for never.
        retry_ms: Time of the next attempt, or 0 if the eviction is over.
    """

    node_id: str
    eviction_id: int
    preempts: bool
    deadline_ms: int
    retry_ms: int


@dataclass(frozen=True, slots=True)
class PoolNodeChanged:
    """A node of an elastic pool reached another stage of its life.

    Attributes:
        node_id: The node.
        pool: The elastic pool.
        order_id: The ID of its order, which ends its name.
        stage: `ORDERED`, `ACTIVE`, `IDLE`, `REMOVING` (its machine must be deleted) or `REMOVED`.
        deadline_ms: Time when an order is abandoned, or an idle node may be removed.
        reason: Why it is removed: `IDLE`, `LOST`, `DRAINED`, `TIMED_OUT`, `FAILED`, `NODE_REMOVED`, `MOVED`, or
            `MISMATCHED` if it falls short of the template and the waiting work cannot use it.
    """

    node_id: str
    pool: str
    order_id: int
    stage: str
    deadline_ms: int = 0
    reason: str = ""


PoolEvent = PoolSet | PoolDeleted | NodeMoved | PoolEviction | PoolNodeChanged


def ordered_node_id(pool: str, order_id: int) -> str:
    """Return the ID under which an ordered node must register."""
    return f"{pool}-{order_id}"


def with_pool(attributes: tuple[tuple[str, str], ...], pool: str) -> tuple[tuple[str, str], ...]:
    """Return sorted node attributes that name `pool`, or no pool if it is empty."""
    others = [pair for pair in attributes if pair[0] != POOL_ATTRIBUTE]
    return tuple(sorted([*others, (POOL_ATTRIBUTE, pool)] if pool else others))
