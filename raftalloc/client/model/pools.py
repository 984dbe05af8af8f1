"""Pools in whole units and seconds, and changes to their definitions."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2, pools_pb2, types_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.requests import Policy, check_bool, check_int, check_names
from raftalloc.client.model.reservations import positive_ms
from raftalloc.client.model.results import PoolUtilization
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_keyword
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.settings import POOL_NODES_MAX, POOL_PREFERENCE_MAX
from raftalloc.values.times import to_datetime

if TYPE_CHECKING:
    from raftalloc.values.times import Duration

_TEMPLATE_SETTINGS: Final = (
    *("capacity", "devices", "attributes"),
    *("min_nodes", "max_nodes", "cooldown", "startup_timeout", "preference", "consolidate"),
)


@dataclass(frozen=True, slots=True)
class Elasticity:
    """The node template, limits and current size of an elastic pool.

    Attributes:
        resources: Capacity of a new node, in whole units.
        devices: The model of each of its GPUs.
        attributes: Its attributes.
        min_nodes: Smallest size.
        max_nodes: Largest size.
        cooldown: Seconds that a node must be idle before it is removed.
        startup_timeout: Seconds that an ordered node has to register.
        desired: The size that current and pending work calls for, within the limits.
        ready: Nodes that accept work.
        ordered: Nodes that are ordered but have not registered.
        removing: Nodes whose machines must be deleted.
        preference: Among the pools that suit a request, the highest grows first.
        consolidate: Whether work is migrated off nodes that the pool can do without.
        notes: Reasons why the pool cannot grow, and how its machines differ from the template.
        retry_at: When its backoff after failed orders ends, or None.
    """

    resources: Mapping[str, int | float]
    devices: tuple[str, ...]
    attributes: Mapping[str, str]
    min_nodes: int
    max_nodes: int
    cooldown: float
    startup_timeout: float
    desired: int
    ready: int
    ordered: int
    removing: int
    preference: int = 0
    consolidate: bool = False
    notes: tuple[str, ...] = ()
    retry_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Pool:
    """A pool and its current use.

    Attributes:
        name: Pool name, which is the `pool` attribute of its members.
        version: Log index of the last change; 0 if the pool is only a node attribute.
        policy: Places the requests that name the pool; `Policy.DEFAULT` leaves them their own.
        dedicated_to: The quota subtrees that may use it; empty means all.
        nodes_count: Number of nodes.
        providers_count: Number of providers.
        utilization: `KindUtilization` by resource kind, as in `pool.utilization.cpu.used`.
        elastic: The template and size, or None if the pool is not elastic.
    """

    name: str
    version: int
    policy: Policy
    dedicated_to: tuple[str, ...]
    nodes_count: int
    providers_count: int
    utilization: PoolUtilization
    elastic: Elasticity | None

    @classmethod
    def of(cls, message: pools_pb2.Pool) -> Pool:
        """Convert from the protobuf message."""
        spec = message.spec
        return cls(
            name=spec.name,
            version=message.version,
            policy=Policy(spec.policy),
            dedicated_to=tuple(spec.dedicated_to),
            nodes_count=message.nodes_count,
            providers_count=message.providers_count,
            utilization=PoolUtilization.of(message.kinds),
            elastic=_elasticity(spec.elastic, message.size) if spec.HasField("elastic") else None,
        )


@dataclass(frozen=True, slots=True)
class MisplacedAllocation:
    """An allocation of a tenant that its node's pool excludes, or that asked for another pool.

    Attributes:
        allocation_id: Allocation ID.
        agent_id: Its holder.
        node_id: The node or provider.
        status: KEPT, MIGRATING, PREEMPTING, or WAITING for a place to migrate to.
        deadline: When it ends, or None if no time is set.
    """

    allocation_id: int
    agent_id: str
    node_id: str
    status: str
    deadline: datetime | None


@dataclass(frozen=True, slots=True)
class PoolMembers:
    """The members of a pool.

    Attributes:
        node_ids: Its nodes, in registration order.
        provider_ids: Its providers.
        managed: The stage of each node that the autoscaler ordered: ORDERED, ACTIVE, IDLE or REMOVING.
        misplaced: The first 1,000 misplaced allocations.
        misplaced_count: Their total number.
    """

    node_ids: tuple[str, ...]
    provider_ids: tuple[str, ...]
    managed: Mapping[str, str]
    misplaced: tuple[MisplacedAllocation, ...]
    misplaced_count: int

    @classmethod
    def of(cls, message: pools_pb2.GetPoolResponse) -> PoolMembers:
        """Convert from the protobuf message."""
        return cls(
            tuple(message.node_ids),
            tuple(message.provider_ids),
            {node.node_id: node.stage for node in message.managed},
            _misplaced(message.misplaced),
            message.misplaced_count,
        )


@dataclass(frozen=True, slots=True)
class PoolMove:
    """The result of moving nodes to a pool, or of a dry run.

    Attributes:
        misplaced: The first 1,000 allocations still running in a pool that does not allow them.
        misplaced_count: Their total number.
        reservations_at_risk: Reservations that had to leave a node and found no other.
        events: For a dry run, the first events that the move would cause, such as `ReservationMoved`.
        events_count: Their total number.
    """

    misplaced: tuple[MisplacedAllocation, ...]
    misplaced_count: int
    reservations_at_risk: tuple[int, ...]
    events: tuple[events_pb2.Event, ...] = ()
    events_count: int = 0

    @classmethod
    def of(cls, message: pools_pb2.MoveNodesResponse) -> PoolMove:
        """Convert from the protobuf message."""
        at_risk = tuple(message.reservations_at_risk)
        return cls(_misplaced(message.misplaced), message.misplaced_count, at_risk)


@dataclass(frozen=True, slots=True)
class PoolChange:
    """Settings to apply to a pool's definition. None keeps a setting, and an empty value clears it.

    `capacity` is in canonical units and changes only the kinds that it names; 0 removes one.
    """

    policy: int | None = None
    dedicated_to: Sequence[str] | None = None
    capacity: Mapping[str, int] | None = None
    devices: Sequence[str] | None = None
    attributes: Mapping[str, str] | None = None
    min_nodes: int | None = None
    max_nodes: int | None = None
    cooldown: Duration | None = None
    startup_timeout: Duration | None = None
    preference: int | None = None
    consolidate: bool | None = None
    remove_template: bool = False

    def apply(self, current: pools_pb2.PoolSpec) -> pools_pb2.PoolSpec:
        """Return the changed definition, or raise `InvalidRequest`."""
        require_known_settings(f"pool {current.name}", current)
        spec = pools_pb2.PoolSpec(
            name=check_name(current.name, field="name"),
            policy=current.policy
            if self.policy is None
            else types_pb2.Policy.ValueType(self.policy),
            dedicated_to=current.dedicated_to
            if self.dedicated_to is None
            else check_names(self.dedicated_to, "dedicated_to"),
        )
        given = [name for name in _TEMPLATE_SETTINGS if getattr(self, name) is not None]
        if self.remove_template and given:
            problem = "cannot be set while the node template is removed"
            raise InvalidRequest(given[0], problem, "omit one of them")
        if current.HasField("elastic") and not self.remove_template:
            spec.elastic.CopyFrom(self._change_template(current.elastic))
        elif given:
            self._check_new_template(given[0])
            spec.elastic.CopyFrom(self._change_template(pools_pb2.Elasticity()))
        return spec

    def _check_new_template(self, field: str) -> None:
        if not (self.capacity or self.devices):
            problem = "applies only to an elastic pool, and this pool has no node template"
            raise InvalidRequest(field, problem, "also give the resources of a new node")
        if self.max_nodes is None:
            problem = "is required with a node template"
            raise InvalidRequest("max_nodes", problem, "give the pool's largest number of nodes")

    def _change_template(self, old: pools_pb2.Elasticity) -> pools_pb2.Elasticity:
        # The server derives the amount of `gpu` from the devices.
        kept = {kind: amount for kind, amount in old.capacity.items() if kind != GPU}
        capacity = {**kept, **(self.capacity or {})}
        return pools_pb2.Elasticity(
            capacity={kind: amount for kind, amount in capacity.items() if amount},
            devices=old.devices if self.devices is None else check_names(self.devices, "devices"),
            attributes=_check_attributes(
                old.attributes if self.attributes is None else self.attributes
            ),
            min_nodes=_node_count(self.min_nodes, old.min_nodes, "min_nodes"),
            max_nodes=_node_count(self.max_nodes, old.max_nodes, "max_nodes"),
            cooldown_ms=positive_ms(self.cooldown, "cooldown") or old.cooldown_ms,
            startup_timeout_ms=positive_ms(self.startup_timeout, "startup_timeout")
            or old.startup_timeout_ms,
            preference=old.preference
            if self.preference is None
            else check_int(self.preference, "preference", 0, POOL_PREFERENCE_MAX),
            consolidate=old.consolidate
            if self.consolidate is None
            else check_bool(self.consolidate, "consolidate"),
        )


def build_move_request(
    node_ids: Sequence[str], to: str | None, running: str, deadline: Duration | None
) -> pools_pb2.MoveNodesRequest:
    """Build a request to move nodes to a pool, or out of any if `to` is None."""
    choice = parse_keyword(running, ("keep", "drain", "preempt"), field="running")
    if deadline is not None and choice == "keep":
        remedy = "drain or preempt the running work, or omit the deadline"
        raise InvalidRequest("deadline", "has no effect on running work that is kept", remedy)
    return pools_pb2.MoveNodesRequest(
        node_ids=check_names(node_ids, "node_ids"),
        pool="" if to is None else check_name(to, field="to"),
        running=pools_pb2.MoveNodesRequest.Running.Value(f"RUNNING_{choice.upper()}"),
        timeout_ms=positive_ms(deadline, "deadline"),
    )


def _check_attributes(attributes: Mapping[str, str]) -> dict[str, str]:
    return {
        check_name(key, field="attributes"): check_name(value, field="attributes", optional=True)
        for key, value in attributes.items()
    }


def _node_count(given: int | None, current: int, field: str) -> int:
    return current if given is None else check_int(given, field, 0, POOL_NODES_MAX)


def _elasticity(template: pools_pb2.Elasticity, size: pools_pb2.PoolSize) -> Elasticity:
    return Elasticity(
        resources=vector_to_whole_units(template.capacity),
        devices=tuple(template.devices),
        attributes=dict(template.attributes),
        min_nodes=template.min_nodes,
        max_nodes=template.max_nodes,
        cooldown=template.cooldown_ms / 1000,
        startup_timeout=template.startup_timeout_ms / 1000,
        desired=size.desired,
        ready=size.ready,
        ordered=size.ordered,
        removing=size.removing,
        preference=template.preference,
        consolidate=template.consolidate,
        notes=tuple(size.notes),
        retry_at=to_datetime(size.retry_ms),
    )


def _misplaced(found: Iterable[pools_pb2.MisplacedAllocation]) -> tuple[MisplacedAllocation, ...]:
    return tuple(
        MisplacedAllocation(
            each.allocation_id,
            each.agent_id,
            each.node_id,
            each.status,
            to_datetime(each.deadline_ms),
        )
        for each in found
    )
