"""The complete replicated state at one log index. This module contains no decision logic.

Invariants (see `core.invariants`):

1. For each fleet row and kind, `used` is the sum over active allocations, and `held` is the
   unallocated remainder of open reservations.
2. The same holds for each GPU, and for each quota over its subtree.
3. `free = capacity - used - held`, and `score` is the weighted sum of positive free capacity.
4. IDs and fencing tokens only increase. An ID below `next_id` that is in no table has ended.
5. Each pending request is in exactly one bucket. After `settle`, no unblocked request fits.

Stored fields change only through events. The caches, `freed`, `label_index`, `shares`,
`unplannable`, `weights_fleet_version` and `deadlines` are derived: snapshots omit them, and a
restored state makes the same decisions.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from raftalloc.core.model.quantities import NODE, Vector, scope_of
from raftalloc.core.state import deadlines
from raftalloc.core.state.allocation_indexes import Labelled
from raftalloc.core.state.allocations import Leases
from raftalloc.core.state.budgets import Budgets
from raftalloc.core.state.deadlines import Deadlines
from raftalloc.core.state.delegations import Delegations
from raftalloc.core.state.demand_mix import Workload
from raftalloc.core.state.fleet import Fleet
from raftalloc.core.state.kinds import Kinds
from raftalloc.core.state.planned_starts import Promises
from raftalloc.core.state.queue import Queue
from raftalloc.core.state.quotas import Quotas
from raftalloc.core.state.reservations import Reservations
from raftalloc.core.state.sessions import Sessions
from raftalloc.core.state.shares import Shares
from raftalloc.core.state.strings import Names

GENESIS_RULES = 1
"""The rules version of an empty log. It is not recorded in the log, so it must never change."""
RULES_VERSION = 1
"""The newest rules version that this build supports."""
CACHE_MAX = 4096


class NewerRules(Exception):
    """The log requires an unsupported rules version, so the replica must stop."""

    def __init__(self, version: int) -> None:
        super().__init__(
            f"the cluster uses rules version {version}, but this build supports only up to "
            f"{RULES_VERSION}; upgrade raftalloc"
        )


@dataclass(slots=True)
class Freed:
    """Changes since the last admission pass that may unblock pending requests.

    Attributes:
        everything: Retry all requests.
        rows: Fleet rows that gained free capacity.
        quotas: Quota rows that gained headroom.
        granted: An allocation started while requests with spread or affinity rules were pending.
    """

    everything: bool = True
    rows: dict[int, None] = field(default_factory=dict)
    quotas: dict[int, None] = field(default_factory=dict)
    granted: bool = False

    def any(self) -> bool:
        """Return whether an admission pass is needed."""
        return self.everything or self.granted or bool(self.rows) or bool(self.quotas)

    def clear(self) -> None:
        self.everything = self.granted = False
        self.rows.clear()
        self.quotas.clear()


class State:
    """One replica's state. `codec.snapshot_reader` restores one from a snapshot."""

    def __init__(self) -> None:
        self.index = 0
        self.now_ms = 0
        self.rules_version = GENESIS_RULES
        self.token = 0
        self.next_id = 1
        self.kinds = Kinds()
        self.fleet = Fleet()
        self.quotas = Quotas()
        self.budgets = Budgets()
        self.delegations = Delegations()
        self.names = Names()
        self.leases = Leases()
        self.queue = Queue()
        self.reservations = Reservations()
        self.sessions = Sessions()
        self.workload = Workload()
        self.labelled = Labelled()
        self.deadlines = Deadlines(self.deadline_of, self.leases.due)
        self.freed = Freed()
        self.asks: dict[Hashable, Any] = {}
        self.profiles: dict[int, dict[tuple[int, bool], Any]] = {}
        self.weighed_version = 0
        self.possible: dict[Hashable, Any] = {}
        self.shares = Shares()
        self.promises = Promises()
        self.hopeless: dict[int, None] = {}
        self.covered: Any = None
        self.preemptions: dict[str, tuple[int, int]] = {}
        self.fragments: Any = None

    @classmethod
    def genesis(cls) -> State:
        """Return the state before the first entry: no nodes, no limits and time 0."""
        return cls()

    def needs_of(self, demand: Vector) -> tuple[dict[int, int], dict[int, int]]:
        """Split a demand into (node, provider) amounts by kind column."""
        node = tuple(pair for pair in demand if scope_of(pair[0]) == NODE)
        provider = tuple(pair for pair in demand if scope_of(pair[0]) != NODE)
        return self.kinds.columns(node), self.kinds.columns(provider)

    @property
    def tell_runs_apart(self) -> bool:
        """Whether budgets or delegations exist, which makes quota checks depend on duration."""
        return bool(self.budgets.by_row or self.delegations.by_id)

    def live_count(self) -> int:
        """Return the number of active allocations."""
        return self.leases.table.count()

    def waiting_count(self) -> int:
        """Return the number of requests with at least one pending member."""
        return len(self.queue.requests)

    def node_count(self) -> int:
        """Return the number of nodes, excluding providers."""
        return self.fleet.node_count

    def deadline_of(self, sort: int, subject: int | str) -> int:
        """Return a timer's current deadline, or 0 if it no longer applies."""
        if sort in (deadlines.OVERRUN, deadlines.BURST):
            return self.quotas.deadline_ms(str(subject), burst=sort == deadlines.BURST)
        if sort == deadlines.ADJUSTMENT:
            return self.quotas.adjustments.deadline_ms(self.quotas.row(str(subject)))
        if isinstance(subject, str):
            return self._node_deadline(sort, self.fleet.row(subject))
        if sort in (deadlines.WAIT, deadlines.AGE, deadlines.SEEK):
            return self._waiting_deadline(sort, subject)
        if sort == deadlines.DELEGATION:
            delegation = self.delegations.by_id.get(subject)
            return delegation.made.expires_ms if delegation and not delegation.closed else 0
        reservation = self.reservations.by_id.get(subject)
        if reservation is None:
            return 0
        if sort == deadlines.RESERVATION_END:
            return reservation.made.end_ms
        return 0 if reservation.open else reservation.made.start_ms

    def _node_deadline(self, sort: int, row: int) -> int:
        if row < 0:
            return 0
        if sort == deadlines.MEASURED:
            return self.fleet.measures.until_ms(row)
        if sort == deadlines.DRAIN_TRY:
            tried = self.fleet.drains.get(row)
            return tried.retry_ms if tried else 0
        return self.fleet.deadlines_ms[row]

    def _waiting_deadline(self, sort: int, request_id: int) -> int:
        waiting = self.queue.requests.get(request_id)
        if waiting is None:
            return 0
        if sort == deadlines.WAIT:
            return waiting.queued.deadline_ms
        if not self.queue.is_first(waiting.queued):
            return 0
        return (
            self.queue.ages_ms(waiting) if sort == deadlines.AGE else self.queue.seeks_ms(waiting)
        )

    def watch_first(self, request_id: int) -> None:
        """Schedule ageing and victim search for a new or changed bucket head."""
        for sort in (deadlines.AGE, deadlines.SEEK):
            self.deadlines.push(self._waiting_deadline(sort, request_id), sort, request_id)

    def forget_profile(self, row: int) -> None:
        """Drop a row's cached capacity forecast and flag its planned starts for revalidation.

        Grants and releases use the incremental update in `placement.timeline` instead.
        """
        self.profiles.pop(row, None)
        self.promises.touch(self.fleet.ids[row])

    def forget_profiles(self) -> None:
        """Apply `invalidate_timeline` to every row."""
        self.profiles.clear()
        self.promises.touch_all()

    def free_promise(self, request_id: int) -> None:
        """Mark a plan's resources as freed, so that the requests it blocked are retried."""
        promise = self.promises.by_id.get(request_id)
        for node_id in promise.takes if promise else ():
            row = self.fleet.row(node_id)
            if row >= 0:
                self.freed.rows[row] = None
        if request_id in self.promises.held and self.quotas.lending.active:
            holder = self.queue.requests[request_id].queued.agent_type
            chain = self.quotas.chain(self.quotas.charged_row(holder))
            self.freed.quotas.update(dict.fromkeys(chain))

    def rebuild_deadlines(self) -> None:
        """Rebuild the timers from the tables after a restore."""
        push = self.deadlines.push
        self.deadlines.clear()
        self.leases.due.note_all(self.leases.live_rows())
        for request_id, waiting in self.queue.requests.items():
            push(waiting.queued.deadline_ms, deadlines.WAIT, request_id)
            self.watch_first(request_id)
        for ident, reservation in self.reservations.by_id.items():
            push(reservation.made.end_ms, deadlines.RESERVATION_END, ident)
            if not reservation.open:
                push(reservation.made.start_ms, deadlines.RESERVATION_START, ident)
        for ident, delegation in self.delegations.by_id.items():
            expires_ms = 0 if delegation.closed else delegation.made.expires_ms
            push(expires_ms, deadlines.DELEGATION, ident)
        for node_id, deadline_ms in zip(self.fleet.ids, self.fleet.deadlines_ms, strict=True):
            push(deadline_ms, deadlines.DRAIN, node_id)
        for event in self.fleet.measures.by_row.values():
            push(event.until_ms, deadlines.MEASURED, event.node_id)
        for tried in self.fleet.drains.values():
            push(tried.retry_ms, deadlines.DRAIN_TRY, tried.node_id)
        for row, deadline_ms in self.quotas.overruns.items():
            push(deadline_ms, deadlines.OVERRUN, self.quotas.names[row])
        for burst in self.quotas.bursts.values():
            push(burst.until_ms or burst.full_ms, deadlines.BURST, burst.quota)
        for row in self.quotas.adjustments.forces:
            deadline_ms = self.quotas.adjustments.deadline_ms(row)
            push(deadline_ms, deadlines.ADJUSTMENT, self.quotas.names[row])
