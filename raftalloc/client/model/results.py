"""What ResourceManager answers, in whole units and datetimes.

Figures by kind are reached by attribute (`usage.cpu.used`) or by item, which dotted kinds need
(`usage["api_quota.openai"].used`). A kind that the answer does not speak of reads as nothing used and nothing there.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Generic, TypeVar

from raftalloc.client.model.adjustments import figures_of, limit_now
from raftalloc.client.model.budgets import BudgetFigures, DelegationFigures
from raftalloc.client.model.quantities import amount_of, amounts_of
from raftalloc.client.model.times import moment_of
from raftalloc.core.model.quantities import is_kind, unit_of

if TYPE_CHECKING:
    from datetime import datetime

    from raftalloc.api.v1 import events_pb2, quotas_pb2, types_pb2, usage_pb2
    from raftalloc.errors import Rejected

Figures = TypeVar("Figures")


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why not: a Rejection of the service. numbers are canonical units or counts, as `code` has them."""

    code: str
    message: str
    field: str = ""
    remedy: str = ""
    numbers: Mapping[str, int] = dataclasses.field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.code}: {self.message}" + (f"; {self.remedy}" if self.remedy else "")

    @classmethod
    def of(cls, message: types_pb2.Rejection) -> Refusal:
        """From the message."""
        return cls(
            message.code,
            message.message or message.code,
            message.field,
            message.remedy,
            dict(message.numbers),
        )

    @classmethod
    def of_error(cls, error: Rejected) -> Refusal:
        """From the exception that carried it."""
        return cls(error.code, error.message, error.field, error.remedy, error.numbers)


class ByKind(Mapping[str, Figures], Generic[Figures]):
    """Figures of some sort for every kind; iterates over those that the answer speaks of."""

    def __init__(self, figures: Mapping[str, Figures]) -> None:
        """`figures`: by kind."""
        self._figures = dict(figures)

    def __getitem__(self, kind: str) -> Figures:
        if kind not in self._figures and not is_kind(kind):
            raise KeyError(kind)
        found = self._figures.get(kind)
        return self._nothing(kind) if found is None else found

    def __getattr__(self, name: str) -> Figures:
        if name.startswith("_") or not is_kind(name):
            raise AttributeError(f"{type(self).__name__} has no {name!r}, nor is it a kind")
        return self[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._figures)

    def __len__(self) -> int:
        return len(self._figures)

    def __contains__(self, kind: object) -> bool:
        return kind in self._figures

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._figures!r})"

    def _nothing(self, kind: str) -> Figures:
        """Figures of a kind that the answer does not speak of."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class KindQuota:
    """Of one kind. limit, available: None where nothing limits it; available is below 0 where the limit was lowered.

    nominal: own quota, with what is shared from below. borrowed: used beyond that. lent: of it, idle, what others use.
    left: what may still be taken, by every rule from here up to root; None where no rule bounds it.
    entitlement: of what is wanted now its fair part (docs/quotas.md), of get_quota_tree alone; `used` is received.
    past: what was used on average, where past use is remembered (docs/queue.md).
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


class QuotaUsage(ByKind[KindQuota]):
    """What a node of the tree of quotas may hold, and holds. share: its weighted dominant share of the fleet, from 0.0.

    allocations_max: None where any number may live. soft: what its rules forbid is granted, and marked.
    version: the index at which it was last changed; 0: never, as versions count. agents: by id, those that hold
    something of what is charged to this very node, where that was asked for. budgets, delegations: see
    `client.budgets`; adjustments: `client.adjustments`. Limits and weight are those that hold, adjusted as they are.
    burst_left: for how long it may pass its limits from now on; burst_until: it does, until then at most; overrun_at:
    it holds more than its rules allow, and from then on some of that is ended. None: it is not so.
    """

    def __init__(
        self,
        message: quotas_pb2.QuotaUsage,
        agents: Iterable[quotas_pb2.AgentUsage] = (),
    ) -> None:
        """From the messages."""
        super().__init__({kind.kind: _quota_figures(kind) for kind in message.kinds})
        self.agent_type = message.agent_type
        self.parent = message.parent
        self.allocations_count = message.allocations_count
        self.implicit = message.implicit
        weight = message.weight_now if message.HasField("weight_now") else message.weight
        self.weight = weight / 1000
        self.adjustments = figures_of(message)
        self.share = message.share_millionths / 1_000_000
        self.version = message.version
        self.soft = message.allowance.soft
        ruled = message.allowance.HasField("allocations_max")
        self.allocations_max = message.allowance.allocations_max if ruled else None
        self.agents = {agent.agent_id: AgentUsage(agent) for agent in agents}
        self.budgets = tuple(map(BudgetFigures.of, message.budgets))
        self.delegations = tuple(map(DelegationFigures.of, message.delegations))
        self.burst_left = timedelta(milliseconds=message.burst_left_ms)
        self.burst_until = moment_of(message.burst_until_ms)
        self.overrun_at = moment_of(message.overrun_ms)

    def _nothing(self, kind: str) -> KindQuota:
        return KindQuota(used=0, limit=None, available=None, unit=unit_of(kind))


class AgentUsage(ByKind[KindQuota]):
    """What an agent holds of what is charged to one quota. limit: of all that it holds below the quota that says so.

    So what is available to it is not told: it may hold more elsewhere below that quota. allocations_max: likewise a
    limit of all; None where any number may live.
    """

    def __init__(self, message: quotas_pb2.AgentUsage) -> None:
        """From the message."""
        super().__init__({kind.kind: _agent_figures(kind) for kind in message.kinds})
        self.agent_id = message.agent_id
        self.quota = message.quota
        self.allocations_count = message.allocations_count
        ruled = message.HasField("allocations_max")
        self.allocations_max = message.allocations_max if ruled else None

    def _nothing(self, kind: str) -> KindQuota:
        return KindQuota(used=0, limit=None, available=None, unit=unit_of(kind))


def parents_first(quotas: Iterable[quotas_pb2.QuotaUsage]) -> Iterator[quotas_pb2.QuotaUsage]:
    """Nodes of a tree, each before those that stand below it; equals in the order in which they are given."""
    below: dict[str, list[quotas_pb2.QuotaUsage]] = {}
    for quota in quotas:
        below.setdefault(quota.parent, []).append(quota)
    known = {quota.agent_type for children in below.values() for quota in children}
    pending = [
        quota for parent, children in below.items() if parent not in known for quota in children
    ][::-1]
    while pending:
        quota = pending.pop()
        yield quota
        pending += reversed(below.get(quota.agent_type, []))


@dataclass(frozen=True, slots=True)
class KindUtilization:
    """Of one kind, over the whole fleet. utilization: used / capacity, 0.0 to 1.0; 0.0 where there is none.

    measured: the share in use of the nodes that report it, whoever uses it; None where none does.
    """

    capacity: int | float
    used: int | float
    reserved: int | float
    available: int | float
    utilization: float
    unit: str
    measured: float | None = None


class UtilizationMetrics(ByKind[KindUtilization]):
    """The fleet at one index of the log."""

    def __init__(self, message: usage_pb2.UtilizationResponse) -> None:
        """From the message."""
        super().__init__({kind.kind: _utilization_figures(kind) for kind in message.kinds})
        self.active_allocations = message.active_allocations
        self.waiting_requests = message.waiting_requests
        self.nodes_ready = message.nodes_ready
        self.nodes_total = message.nodes_total
        self.providers_total = message.providers_total
        self.index = message.index
        self.at = moment_of(message.at_ms)

    def _nothing(self, kind: str) -> KindUtilization:
        return KindUtilization(0, 0, 0, 0, 0.0, unit_of(kind))


@dataclass(frozen=True, slots=True)
class HistoryRecord:
    """One grant of the past or present. ended_at: None while it is live. waited: seconds in the queue."""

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

    @classmethod
    def of(cls, row: events_pb2.HistoryResponse.Row) -> HistoryRecord:
        """From the message."""
        return cls(
            allocation_id=row.allocation_id,
            agent_id=row.agent_id,
            workflow_id=row.workflow_id,
            node_id=row.node_id,
            resources=amounts_of(row.resources),
            granted_at=moment_of(row.granted_ms),
            ended_at=moment_of(row.ended_ms),
            end_reason=row.end_reason,
            waited=row.waited_ms / 1000,
            index=row.index,
        )


def _quota_figures(kind: quotas_pb2.QuotaUsage.Kind) -> KindQuota:
    """In whole units."""
    name, limit = kind.kind, limit_now(kind)
    return KindQuota(
        used=amount_of(name, kind.used),
        limit=amount_of(name, limit) if kind.limited else None,
        available=amount_of(name, limit - kind.used) if kind.limited else None,
        unit=unit_of(name),
        nominal=amount_of(name, kind.nominal),
        borrowed=amount_of(name, kind.borrowed),
        lent=amount_of(name, kind.lent),
        left=amount_of(name, kind.available) if kind.bounded else None,
        entitlement=amount_of(name, kind.entitlement) if kind.entitled else None,
        past=amount_of(name, kind.past_use),
    )


def _agent_figures(kind: quotas_pb2.AgentUsage.Kind) -> KindQuota:
    """In whole units."""
    name = kind.kind
    return KindQuota(
        used=amount_of(name, kind.used),
        limit=amount_of(name, kind.limit) if kind.limited else None,
        available=None,
        unit=unit_of(name),
    )


def _utilization_figures(kind: usage_pb2.KindUtilization) -> KindUtilization:
    """In whole units."""
    name = kind.kind
    return KindUtilization(
        capacity=amount_of(name, kind.capacity),
        used=amount_of(name, kind.used),
        reserved=amount_of(name, kind.reserved),
        available=amount_of(name, kind.available),
        utilization=kind.used / kind.capacity if kind.capacity else 0.0,
        unit=unit_of(name),
        measured=kind.measured / kind.measured_capacity if kind.measured_capacity else None,
    )
