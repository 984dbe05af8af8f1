"""Results returned by `ResourceManager`, in whole units and UTC datetimes.

Per-kind statistics are available by attribute (`usage.cpu.used`) or by key, which dotted kinds
require (`usage["api_quota.openai"].used`). A valid kind absent from the response reads as unused.
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Self

from raftalloc.api.v1 import events_pb2, quotas_pb2, types_pb2, usage_pb2
from raftalloc.client.model.adjustments import adjustment_statuses, effective_limit
from raftalloc.client.model.budgets import BudgetStatus, DelegationStatus
from raftalloc.client.model.history import HistoryPeriod, priority_of
from raftalloc.core.model.quantities import display_unit, is_valid_kind
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.resources.sum_kinds import is_derived_kind
from raftalloc.errors import Rejected
from raftalloc.values.quantities import to_whole_units, vector_to_whole_units
from raftalloc.values.times import to_datetime


@dataclass(frozen=True, slots=True)
class Refusal:
    """The reason a request was rejected.

    Attributes:
        code: Machine-readable rejection code.
        message: Description of the problem.
        field: Path of the request field concerned, if any.
        remedy: Suggested fix, if any.
        numbers: Details in canonical units or counts. The keys depend on `code`.
    """

    code: str
    message: str
    field: str = ""
    remedy: str = ""
    numbers: Mapping[str, int] = dataclasses.field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.code}: {self.message}" + (f"; {self.remedy}" if self.remedy else "")

    @classmethod
    def of(cls, message: types_pb2.Rejection) -> Refusal:
        """Convert from the protobuf message."""
        return cls(
            message.code,
            message.message or message.code,
            message.field,
            message.remedy,
            dict(message.numbers),
        )

    @classmethod
    def of_error(cls, error: Rejected) -> Refusal:
        """Convert from a `Rejected` exception."""
        return cls(error.code, error.message, error.field, error.remedy, error.numbers)


class ByKind[Stats](Mapping[str, Stats]):
    """Statistics by resource kind. Iteration covers only the kinds in the response."""

    def __init__(self, stats: Mapping[str, Stats]) -> None:
        self._stats = dict(stats)

    def __getitem__(self, kind: str) -> Stats:
        if kind not in self._stats and not (is_kind(kind) or is_derived_kind(kind)):
            raise KeyError(kind)
        stats = self._stats.get(kind)
        return self._default_stats(kind) if stats is None else stats

    def __getattr__(self, name: str) -> Stats:
        if name.startswith("_") or not (is_valid_kind(name) or name in self._stats):
            raise AttributeError(
                f"{type(self).__name__} has no attribute or resource kind {name!r}"
            )
        return self[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._stats)

    def __len__(self) -> int:
        return len(self._stats)

    def __contains__(self, kind: object) -> bool:
        return kind in self._stats

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._stats!r})"

    def map_values(self, convert: Callable[[Stats], Stats]) -> Self:
        """Return a copy in which `convert` has been applied to the statistics of each kind."""
        converted = copy(self)
        converted._stats = {kind: convert(stats) for kind, stats in self._stats.items()}
        return converted

    def _default_stats(self, kind: str) -> Stats:
        """Return the statistics for a kind that is absent from the response."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class KindQuota:
    """Quota usage of one resource kind, in whole units. See docs/concepts/quotas.md.

    Attributes:
        used: Amount currently allocated.
        limit: The limit, or None if unlimited.
        available: `limit - used`, or None if unlimited. May be negative after a limit is lowered.
        unit: Unit name, such as "cores".
        nominal: Nominal quota, including the amount shared by descendants.
        borrowed: Usage above the nominal quota.
        lent: Idle nominal quota in use by other quotas.
        left: Amount still allocatable under every rule up to the root; None if unbounded.
        entitlement: Fair share given current demand. Set only by `get_quota_tree`.
        past: Average historical usage, if tracked.
        budgets: Caps on consumption per period, such as "10000/day", with their balances.
    """

    used: int | float
    limit: int | float | None
    available: int | float | None
    unit: str
    nominal: int | float = 0
    borrowed: int | float = 0
    lent: int | float = 0
    left: int | float | None = None
    entitlement: int | float | None = None
    past: int | float = 0
    budgets: tuple[BudgetStatus, ...] = ()


class QuotaUsage(ByKind[KindQuota]):
    """Limits and usage of one quota, as a mapping from resource kind to `KindQuota`.

    Limits and weight include any active adjustments.

    Attributes:
        agent_type: Quota name.
        parent: Name of the parent quota.
        allocations_count: Number of live allocations.
        allocations_max: Limit on live allocations, or None if unlimited.
        implicit: Whether the quota was created automatically rather than configured.
        weight: Fair-share weight.
        share: Weighted dominant share of the fleet, from 0.0.
        version: Log index of the last change, or 0 if none is recorded.
        soft: Whether over-quota requests are granted and flagged instead of rejected.
        models: The patterns of this quota's own list of allowed models, or () if it has none.
        agents: Usage charged directly to this quota, by agent ID, if requested.
        adjustments: An `AdjustmentStatus` for each adjustment rule.
        budgets: A `BudgetStatus` for each budget.
        workflow_budgets: The same for the 100 workflows that have spent the most of their budgets.
        workflows_count: The number of workflows that have spent any.
        delegations: A `DelegationStatus` for each budget delegation.
        burst_left: Remaining time for which the quota may exceed its limits.
        burst_until: Latest end of the current burst, or None if not bursting.
        overrun_at: When over-quota allocations start being ended, or None if within quota.
    """

    def __init__(
        self,
        message: quotas_pb2.QuotaUsage,
        agents: Iterable[quotas_pb2.AgentUsage] = (),
    ) -> None:
        budgets = tuple(map(BudgetStatus.of, message.budgets))
        super().__init__({kind.kind: _quota_from_proto(kind, budgets) for kind in message.kinds})
        self.agent_type = message.agent_type
        self.parent = message.parent
        self.allocations_count = message.allocations_count
        self.implicit = message.implicit
        weight = message.weight_now if message.HasField("weight_now") else message.weight
        self.weight = weight / 1000
        self.adjustments = adjustment_statuses(message)
        self.share = message.share_millionths / 1_000_000
        self.version = message.version
        self.soft = message.allowance.soft
        self.models = tuple(message.allowance.models)
        has_limit = message.allowance.HasField("allocations_max")
        self.allocations_max = message.allowance.allocations_max if has_limit else None
        self.agents = {agent.agent_id: AgentUsage(agent) for agent in agents}
        self.budgets: tuple[BudgetStatus, ...] = budgets
        self.workflow_budgets = tuple(map(BudgetStatus.of, message.workflow_budgets))
        self.workflows_count = message.workflows_count
        self.delegations = tuple(map(DelegationStatus.of, message.delegations))
        self.burst_left = timedelta(milliseconds=message.burst_left_ms)
        self.burst_until = to_datetime(message.burst_until_ms)
        self.overrun_at = to_datetime(message.overrun_ms)

    def _default_stats(self, kind: str) -> KindQuota:
        return KindQuota(used=0, limit=None, available=None, unit=display_unit(kind))


class AgentUsage(ByKind[KindQuota]):
    """One agent's usage charged to one quota, by resource kind.

    Per-agent limits cover the whole subtree of the quota that sets them. The agent may hold more
    elsewhere in that subtree, so `available` is always None.

    Attributes:
        agent_id: The agent.
        quota: Name of the charged quota.
        allocations_count: Number of live allocations.
        allocations_max: Subtree-wide limit on the agent's allocations, or None if unlimited.
    """

    def __init__(self, message: quotas_pb2.AgentUsage) -> None:
        super().__init__({kind.kind: _agent_quota_from_proto(kind) for kind in message.kinds})
        self.agent_id = message.agent_id
        self.quota = message.quota
        self.allocations_count = message.allocations_count
        has_limit = message.HasField("allocations_max")
        self.allocations_max = message.allocations_max if has_limit else None

    def _default_stats(self, kind: str) -> KindQuota:
        return KindQuota(used=0, limit=None, available=None, unit=display_unit(kind))


def parents_first(quotas: Iterable[quotas_pb2.QuotaUsage]) -> Iterator[quotas_pb2.QuotaUsage]:
    """Yield quotas in depth-first pre-order, keeping siblings in their input order."""
    children_by_parent: dict[str, list[quotas_pb2.QuotaUsage]] = {}
    for quota in quotas:
        children_by_parent.setdefault(quota.parent, []).append(quota)
    known = {quota.agent_type for children in children_by_parent.values() for quota in children}
    pending = [
        quota
        for parent, children in children_by_parent.items()
        if parent not in known
        for quota in children
    ][::-1]
    while pending:
        quota = pending.pop()
        yield quota
        pending += reversed(children_by_parent.get(quota.agent_type, []))


@dataclass(frozen=True, slots=True)
class KindUtilization:
    """Fleet-wide utilization of one resource kind, in whole units.

    Attributes:
        capacity: Total capacity.
        used: Amount allocated.
        reserved: Amount held by reservations.
        available: Free capacity.
        utilization: `used / capacity` as a fraction; 0.0 if there is no capacity.
        unit: Unit name, such as "cores".
        measured: Fraction actually in use, by any process, on nodes that report their load; None if
            no node does.
        out_of_service: Unallocated amount on cordoned or withheld GPUs, and on nodes that are not
            ready.
    """

    capacity: int | float
    used: int | float
    reserved: int | float
    available: int | float
    utilization: float
    unit: str
    measured: float | None = None
    out_of_service: int | float = 0

    @property
    def percent(self) -> float:
        """`used / capacity` in percent; 0.0 if there is no capacity."""
        return 100 * self.used / self.capacity if self.capacity else 0.0


class UtilizationMetrics(ByKind[KindUtilization]):
    """Fleet utilization, as a mapping from resource kind to `KindUtilization`.

    Attributes:
        active_allocations: Number of live allocations.
        waiting_requests: Number of pending requests.
        nodes_ready: Number of ready nodes.
        nodes_total: Number of registered nodes.
        providers_total: Number of registered providers.
        index: Log index at which the state was read.
        at: Cluster time of that state.
        stale: Whether this was a stale read, which may omit recent changes.
    """

    def __init__(self, message: usage_pb2.UtilizationResponse) -> None:
        super().__init__({kind.kind: _utilization_from_proto(kind) for kind in message.kinds})
        self.active_allocations = message.active_allocations
        self.waiting_requests = message.waiting_requests
        self.nodes_ready = message.nodes_ready
        self.nodes_total = message.nodes_total
        self.providers_total = message.providers_total
        self.stale = message.stale
        self.index = message.index
        self.at = to_datetime(message.at_ms)

    def _default_stats(self, kind: str) -> KindUtilization:
        return KindUtilization(0, 0, 0, 0, 0.0, display_unit(kind))


class PoolUtilization(ByKind[KindUtilization]):
    """A pool's utilization, as a mapping from resource kind to `KindUtilization`."""

    @classmethod
    def of(cls, kinds: Iterable[usage_pb2.KindUtilization]) -> PoolUtilization:
        """Convert from the protobuf messages."""
        return cls({kind.kind: _utilization_from_proto(kind) for kind in kinds})

    def _default_stats(self, kind: str) -> KindUtilization:
        return KindUtilization(0, 0, 0, 0, 0.0, display_unit(kind))


@dataclass(frozen=True, slots=True)
class HistoryRecord:
    """A past or live allocation.

    Attributes:
        allocation_id: Allocation ID.
        agent_id: The holder.
        workflow_id: The workflow, if any.
        node_id: The node; empty if only providers supplied resources.
        resources: Whole units by resource kind: its last size in the time range, if that is known.
        granted_at: Time of the grant.
        ended_at: End time, or None while live.
        end_reason: Reason code; empty while live.
        waited: Seconds spent in the queue.
        index: Log index of the grant.
        agent_type: The holder's agent type.
        preempted: Whether it was preempted, or ended early after a preemption notice.
        periods: Each size that it had in the time range, oldest first.
        priority: The priority class, such as "HIGH"; empty if it was not recorded.
        principal: The caller that requested it; empty if it was not recorded.
    """

    allocation_id: int
    agent_id: str
    workflow_id: str
    node_id: str
    resources: Mapping[str, int | float]
    granted_at: datetime | None
    ended_at: datetime | None
    end_reason: str
    waited: float
    index: int
    agent_type: str = ""
    preempted: bool = False
    periods: tuple[HistoryPeriod, ...] = ()
    priority: str = ""
    principal: str = ""

    @classmethod
    def of(cls, row: events_pb2.HistoryResponse.Row) -> HistoryRecord:
        """Convert from the protobuf message."""
        return cls(
            allocation_id=row.allocation_id,
            agent_id=row.agent_id,
            workflow_id=row.workflow_id,
            node_id=row.node_id,
            resources=vector_to_whole_units(row.resources),
            granted_at=to_datetime(row.granted_ms),
            ended_at=to_datetime(row.ended_ms),
            end_reason=row.end_reason,
            preempted=row.preempted or row.end_reason == "PREEMPTED",
            waited=row.waited_ms / 1000,
            index=row.index,
            agent_type=row.agent_type,
            periods=tuple(map(HistoryPeriod.of, row.periods)),
            priority=priority_of(row),
            principal=row.principal,
        )


class AllocationHistory(list[HistoryRecord]):
    """A list of records, newest first, that also states what it covers.

    Attributes:
        since: Start of the period, or None for all history.
        until: End of the period.
        complete_from: Allocations that ended before this time may be missing; `since` if none is.
        truncated: Whether the limit cut off older records.
    """

    since: datetime | None = None
    until: datetime | None = None
    complete_from: datetime | None = None
    truncated: bool = False


def _quota_from_proto(
    kind: quotas_pb2.QuotaUsage.Kind, budgets: Iterable[BudgetStatus]
) -> KindQuota:
    name = kind.kind
    limit = effective_limit(kind)
    return KindQuota(
        used=to_whole_units(name, kind.used),
        limit=to_whole_units(name, limit) if kind.limited else None,
        available=to_whole_units(name, limit - kind.used) if kind.limited else None,
        unit=display_unit(name),
        nominal=to_whole_units(name, kind.nominal),
        borrowed=to_whole_units(name, kind.borrowed),
        lent=to_whole_units(name, kind.lent),
        left=to_whole_units(name, kind.available) if kind.bounded else None,
        entitlement=to_whole_units(name, kind.entitlement) if kind.entitled else None,
        past=to_whole_units(name, kind.past_use),
        budgets=tuple(budget for budget in budgets if budget.kind == name),
    )


def _agent_quota_from_proto(kind: quotas_pb2.AgentUsage.Kind) -> KindQuota:
    name = kind.kind
    return KindQuota(
        used=to_whole_units(name, kind.used),
        limit=to_whole_units(name, kind.limit) if kind.limited else None,
        available=None,
        unit=display_unit(name),
    )


def _utilization_from_proto(kind: usage_pb2.KindUtilization) -> KindUtilization:
    name = kind.kind
    return KindUtilization(
        capacity=to_whole_units(name, kind.capacity),
        used=to_whole_units(name, kind.used),
        reserved=to_whole_units(name, kind.reserved),
        available=to_whole_units(name, kind.available),
        utilization=kind.used / kind.capacity if kind.capacity else 0.0,
        unit=display_unit(name),
        measured=kind.measured / kind.measured_capacity if kind.measured_capacity else None,
        out_of_service=to_whole_units(name, kind.out_of_service),
    )
