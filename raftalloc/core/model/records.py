"""What the core answers: outcomes of commands, and read-only views of what the state holds.

Views are made on request from the columns of the state and never change afterwards; the shell turns them into messages.
All times are ms of the group's clock, all amounts canonical units, 0 means none.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import NO_ALLOWANCE, Allowance, Budget
from raftalloc.core.model.rejections import Rejection

GRANTED: Final = 1
QUEUED: Final = 2
REJECTED: Final = 3
DONE: Final = 4


@dataclass(frozen=True, slots=True)
class Outcome:
    """The answer to one command.

    GRANTED: allocations subject .. subject + count - 1, of which the first has `token`; members that did not
    start wait. QUEUED: request `subject` waits, count 0, `rejection` is what stood in the way. REJECTED:
    `rejection`. DONE: `subject` is the id that the command made or changed (0 where it has only a name), count
    what it says there.
    """

    status: int
    subject: int = 0
    count: int = 0
    token: int = 0
    rejection: Rejection | None = None
    index: int = 0
    replayed: bool = False

    def at(self, index: int) -> Outcome:
        """The same, given at an index of the log."""
        return Outcome(
            self.status, self.subject, self.count, self.token, self.rejection, index, self.replayed
        )


@dataclass(frozen=True, slots=True)
class Allocation:
    """A live allocation. devices: (device number as text, canonical units) pairs. preempt_ms: a victim's end.

    replacement: the allocation that it migrates to, 0 for none, and migrate_ms its end then. replaces: the one that
    migrates to this.
    """

    allocation_id: int
    request_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector
    token: int
    granted_ms: int
    expires_ms: int
    ends_ms: int
    lease_ttl_ms: int
    reservation_id: int
    index: int
    protected: bool
    preempt_ms: int
    preemptor: int
    requeue: bool = False
    replacement: int = 0
    migrate_ms: int = 0
    replaces: int = 0


@dataclass(frozen=True, slots=True)
class Waiting:
    """A request with members that have not started. position: 1 is next. index: at which it came."""

    request_id: int
    count: int
    started: int
    gang: bool
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    gpu_models: tuple[str, ...]
    constraints: tuple[Constraint, ...]
    duration_ms: int
    lease_ttl_ms: int
    policy: int
    reservation_id: int
    queued_ms: int
    deadline_ms: int
    position: int
    requeue: bool = False
    again_of: int = 0
    index: int = 0


@dataclass(frozen=True, slots=True)
class QueueRow:
    """A waiting request in the order of the queue. standing: its class; share: of its agent type, weighted.

    promised_ms: the start that nobody behind may delay; 0: none. claim: victims make room for it.
    """

    request: Waiting
    standing: int
    share_millionths: int
    promised_ms: int
    claim: bool


@dataclass(frozen=True, slots=True)
class EndedRecord:
    """One of the latest allocations or requests that ended. replacement: what took its place; 0: nothing."""

    allocation_id: int
    reason: str
    ended_ms: int
    replacement: int = 0


@dataclass(frozen=True, slots=True)
class Node:
    """A node or provider. devices: (model, used units) per device. measured: what it reports, thousandths by kind."""

    node_id: str
    provider: bool
    state: int
    capacity: Vector
    used: Vector
    held: Vector
    devices: tuple[tuple[str, int], ...]
    attributes: tuple[tuple[str, str], ...]
    static: bool
    deadline_ms: int
    allocations: int
    measured: Vector = ()
    measured_until_ms: int = 0
    taints: tuple[tuple[str, str], ...] = ()
    soft_taints: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class BudgetUse:
    """A budget and what is spent of it, in unit-seconds. ends_ms: of its period, or step; zero_ms: see `Account`."""

    budget: Budget
    spent: int
    left: int
    ends_ms: int
    zero_ms: int


@dataclass(frozen=True, slots=True)
class DelegationUse:
    """What is handed on of a budget. kinds: (kind, unit-seconds handed on, those that are left)."""

    delegation_id: int
    parent: int
    agent_id: str
    kinds: tuple[tuple[str, int, int], ...]
    allocations: int
    expires_ms: int
    ended: bool


@dataclass(frozen=True, slots=True)
class AdjustmentUse:
    """What a rule that adjusts a quota has done. due_ms: when it fires if nothing else happens; 0: not so."""

    name: str
    steps: int
    until_ms: int
    fired_ms: int
    due_ms: int


@dataclass(frozen=True, slots=True)
class Quota:
    """A quota node: `limits` has only the kinds that are limited. weight: in thousandths; share: dominant, weighted.

    own: its nominal, with what children share of theirs. available: of each kind that a quota from here up to root
    bounds, what may still be taken. entitlement: where it was asked for (`entitlement`), of each kind that is wanted.
    limits_now, weight_now: what holds of limits and weight, by what adjustments have made of them.
    past: used on average (`past`). factor_millionths: where it was asked for, the fair-share factor; -1: there is none.
    """

    name: str
    parent: str
    implicit: bool
    limits: Vector
    used: Vector
    allocations: int
    weight: int
    share_millionths: int
    allowance: Allowance = NO_ALLOWANCE
    version: int = 0
    own: Vector = ()
    borrowed: Vector = ()
    lent: Vector = ()
    available: Vector = ()
    entitlement: Vector = ()
    past: Vector = ()
    factor_millionths: int = -1
    budgets: tuple[BudgetUse, ...] = ()
    overrun_ms: int = 0
    burst_until_ms: int = 0
    burst_left_ms: int = 0
    delegations: tuple[DelegationUse, ...] = ()
    limits_now: Vector = ()
    weight_now: int = 0
    adjusted: tuple[AdjustmentUse, ...] = ()


@dataclass(frozen=True, slots=True)
class Reservation:
    """A booked or open window."""

    reservation_id: int
    open: bool
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    remaining: Vector
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector
    start_ms: int
    end_ms: int
    index: int


@dataclass(frozen=True, slots=True)
class KindUse:
    """The fleet's figures for one kind. available: over rows that are ready.

    measured: in use by the reports of nodes that report it, which have measured_capacity of it.
    """

    kind: str
    capacity: int
    used: int
    held: int
    available: int
    measured: int = 0
    measured_capacity: int = 0


@dataclass(frozen=True, slots=True)
class Utilization:
    """The whole fleet."""

    kinds: tuple[KindUse, ...]
    allocations_live: int
    requests_waiting: int
    nodes_ready: int
    nodes_total: int
    providers_total: int


FITS_NOW: Final = 1
MUST_WAIT: Final = 2
NEVER_FITS: Final = 3


@dataclass(frozen=True, slots=True)
class Blocker:
    """One thing that stands in the way; amounts in canonical units of `kind`, or counts where kind is empty.

    Of a budget they are unit-seconds.

    alternative: which of the request's it is in the way of, from 1; 0: of what it asks for first. rule: which one of a
    quota, as `charging` names them.
    """

    code: str
    subject: str
    kind: str
    asked: int
    available: int
    alternative: int = 0
    rule: str = ""


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a request is granted, waits or never could be. filtered: (filter, nodes that fell to it) in filter order.

    filtered, feasible: of what it asks for first. alternative: as which it fits now; 0: as that. levels: where shares
    count in the order, (quota node, its share in millionths) by which it stands among its class, from the top down.
    bursts: (quota node, until when at most) whose limits it passes for a while. rules: (quota node, rule) of those that
    it is charged to, where a rule adjusts them now or is to. never: why it could not start even if nothing else ran.
    """

    verdict: int
    blockers: tuple[Blocker, ...]
    nodes: int
    filtered: tuple[tuple[str, int], ...]
    feasible: int
    chosen: str
    position: int
    alternative: int = 0
    levels: tuple[tuple[str, int], ...] = ()
    bursts: tuple[tuple[str, int], ...] = ()
    rules: tuple[tuple[str, AdjustmentUse], ...] = ()
    never: Rejection | None = None


RAISE_QUOTA: Final = "RAISE_QUOTA"
RAISE_BUDGET: Final = "RAISE_BUDGET"
FREE: Final = "FREE"
GROW: Final = "GROW"
READY: Final = "READY"
ADD: Final = "ADD"
FEWER: Final = "FEWER"
SHORTER: Final = "SHORTER"
ATTRIBUTE: Final = "ATTRIBUTE"


@dataclass(frozen=True, slots=True)
class Change:
    """One thing that would have to be otherwise. amount in canonical units of `kind`, a count, or ms.

    RAISE_QUOTA of `subject` by, RAISE_BUDGET by unit-seconds, FREE so much on it, GROW its capacity by, make it READY;
    ADD a row with so much (of each kind one Change) that satisfies the constraints; ask for so many FEWER members, or
    for ms at most (SHORTER); give nodes the ATTRIBUTE `subject`, one value to all.
    rule: of a quota or budget the one to raise, as `charging` names them.
    """

    what: str
    subject: str
    kind: str
    amount: int
    alternative: int = 0
    rule: str = ""


@dataclass(frozen=True, slots=True)
class Certificate:
    """Proof that a request cannot start now, that needs no trust in whoever gives it.

    sets: each alone keeps it from starting, and none of its blockers could be left out of it; of a request with
    alternatives each keeps the one from starting that its blockers name, and there is one at least for every one.
    changes: the least that would let it start (as the alternative they name), all together; empty where nothing could.
    """

    sets: tuple[tuple[Blocker, ...], ...]
    changes: tuple[Change, ...]
