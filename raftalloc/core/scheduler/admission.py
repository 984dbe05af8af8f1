"""The scheduling loop: grant new and pending requests that have quota and capacity.

Decisions are generators that yield events instead of changing replicated state. `machine` applies
each event before resuming the generator, so each member of a job array sees the grants before it.

Pending requests that differ only in duration share a queue bucket. Buckets are tried in policy
order (`ordering`), and a later request may overtake a blocked one if it delays no planned start
(`backfill`).

A bucket is first come, first served unless a reservation, planned start or budget blocks only its
longer requests. The next request shorter than all blocked ones is then tried at its own queue
position.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass, replace

from raftalloc.core.fairshare.drf import stand_together
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import COUNT_MAX
from raftalloc.core.model.events import (
    GANG_REDUCED,
    Event,
    Granted,
    Queued,
    QuotaSet,
    Withdrawn,
    WorkloadSet,
)
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.saved_request import NOT_AGAIN, wish_of
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.devices import fits_devices
from raftalloc.core.placement.fragmentation import typical_shapes
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.quota import checks
from raftalloc.core.scheduler import backfill, ordering
from raftalloc.core.scheduler.feasibility import Blocked, ask_of, ends_at, try_start
from raftalloc.core.scheduler.requeue import again_of
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.queue_buckets import Line, Slots
from raftalloc.core.state.quotas import DEFAULT, QUOTAS_MAX
from raftalloc.core.state.root import State

ADMITTED_MAX = 1_000
"""Maximum grants from the queue per settle. The rest continue in the next log entry."""
FREED_ROWS_MAX = 64
"""Above this many freed rows, retrying every bucket is cheaper than matching rows to buckets."""
_FOR_EVER = 1 << 62
_BY_THIS_AND_THAT = Blocked(queue_buckets.UNKNOWN, 1)
"""Marks a bucket whose requests have different blockers. Any release retries it."""


# Grants


def quota_limit(state: State, agent_type: str) -> Rejection | None:
    """Reject an unconfigured agent type if those are disallowed or the quota tree is full."""
    if state.quotas.allowances and state.quotas.refuses_unknown():
        row = state.quotas.row(agent_type)
        if row < 0 or state.quotas.implicit[row]:
            return Rejection(rejections.UNKNOWN_QUOTA, "agent_type.unknown", agent_type)
    if state.quotas.row(agent_type) >= 0 or state.quotas.count() < QUOTAS_MAX:
        return None
    return Rejection(rejections.LIMIT_REACHED, "agent_type", "quotas", (("limit", QUOTAS_MAX),))


def ensure_quota(state: State, agent_type: str) -> Generator[Event, None, None]:
    """Create the implicit quota for a new agent type."""
    if state.quotas.row(agent_type) < 0:
        yield QuotaSet(agent_type, DEFAULT, (), implicit=True)


def ensure_workload(state: State) -> Generator[Event, None, None]:
    """Recompute the typical workload if it is stale."""
    if state.workload.is_stale(state.live_count()):
        yield WorkloadSet(state.live_count(), typical_shapes(state))


def grant(
    state: State, queued: Queued, placement: Placement, member: int, waited_ms: int
) -> Granted:
    """Build the `Granted` event for one member."""
    end_ms = ends_at(state, queued)
    if queued.reservation_id:
        window_end = state.reservations.by_id[queued.reservation_id].made.end_ms
        end_ms = min(end_ms, window_end) if end_ms else window_end
    expires_ms = state.now_ms + queued.lease_ttl_ms if queued.lease_ttl_ms else 0
    ids, demand, models = state.fleet.ids, queued.demand, queued.gpu_models
    if placement.alternative:
        chosen = queued.terms.alternatives[placement.alternative - 1]
        demand, models = chosen.demand, chosen.gpu_models
    return Granted(
        allocation_id=queued.request_id + member,
        request_id=queued.request_id,
        agent_id=queued.agent_id,
        agent_type=queued.agent_type,
        workflow_id=queued.workflow_id,
        principal=queued.principal,
        priority=queued.priority,
        demand=demand,
        node_id=ids[placement.node] if placement.node >= 0 else "",
        suppliers=tuple(ids[placement.suppliers[state.kinds.column(kind)]] for kind, _ in demand),
        devices=tuple((str(device), amount) for device, amount in placement.devices),
        token=state.token + 1,
        expires_ms=min(expires_ms, end_ms) if expires_ms and end_ms else expires_ms,
        ends_ms=end_ms,
        lease_ttl_ms=queued.lease_ttl_ms,
        reservation_id=queued.reservation_id,
        waited_ms=waited_ms,
        protected=queued.protected,
        labels=queued.terms.labels,
        alternative=placement.alternative,
        again=again_of(state, queued, waited_ms) if queued.requeue else NOT_AGAIN,
        wish=wish_of(models, queued.constraints, queued.policy, queued.terms),
    )


def start_members(
    state: State, queued: Queued, ask: Ask, started: int, waited_ms: int, most: int = COUNT_MAX
) -> Generator[Event, None, tuple[int, Blocked | None]]:
    """Grant members until all run, one is blocked, or `limit` (or one gang) have started.

    Return the total number started and the blocker, if any.
    """
    enough = started + most
    while started < min(queued.count, enough):
        result = try_start(state, queued, ask)
        if isinstance(result, Blocked):
            return started, result
        promised = backfill.protections(state, queued)
        if promised:
            yield from promised
            continue
        if state.quotas.row(queued.agent_type) < 0:
            yield from ensure_quota(state, queued.agent_type)
        for placement in result:
            granted = grant(state, queued, placement, started, waited_ms)
            yield granted
            if state.quotas.soft:
                yield from checks.passed(state, granted)
            started += 1
        if ask.minds_fragments:
            # Refresh only after a grant. A restored replica makes more failed attempts but must
            # emit the same events.
            yield from ensure_workload(state)
        if queued.gang:
            break
    return started, None


# Pending requests


def admit(state: State) -> Generator[Event, None, tuple[dict[int, Blocked], bool]]:
    """Start pending requests, stopping after `ADMITTED_MAX` grants.

    Only the current request of each bucket that freed resources could help is tried. Return the
    blockers by bucket slot, and whether the pass completed.
    """
    blocked: dict[int, Blocked] = {}
    turns = Turns(state)
    table, admitted = state.queue.lines, 0
    candidates = worth_trying(state)
    while admitted < ADMITTED_MAX:
        slot = ordering.next_of(state, candidates)
        if slot < 0:
            break
        line = table.at(slot)
        waiting = state.queue.requests[turns.of(line)]
        queued, before = waiting.queued, waiting.started
        ask = ask_of(state, queued)
        assert isinstance(ask, Ask), "a pending request has an unknown resource kind"
        if not _could_help(state, slot, ask):
            candidates[slot] = False
            continue
        waited_ms = state.now_ms - waiting.queued_ms
        promised = len(state.promises.by_id)
        # Under fair share, each grant can move another agent type to the front.
        most = 1 if state.queue.by_share() else queued.count
        started, stop = yield from start_members(state, queued, ask, before, waited_ms, most)
        if queued.gang and before < started < queued.count:
            left = queued.count - started
            yield Withdrawn(
                queued.request_id, GANG_REDUCED, left, queued.agent_id, queued.workflow_id
            )
        stop = turns.go_on(line, queued, ask, stop)
        if stop is not None:
            blocked[slot] = stop
            candidates[slot] = False
        if started > before:
            if _changes_ahead(state, queued, promised):
                blocked.clear()
                turns.end()
                turns = Turns(state)
            # The grant consumed capacity, so recompute the candidates.
            admitted += started - before
            candidates = worth_trying(state)
            # A new allocation can satisfy a topology rule, so those buckets stay candidates.
            others = [one for one, found in blocked.items() if not found.by_others]
            candidates[others] = False
    turns.end()
    return blocked, admitted < ADMITTED_MAX


def _changes_ahead(state: State, queued: Queued, promised: int) -> bool:
    """Return whether a grant consumed a planned start or may have demoted its owner."""
    requests = state.queue.requests
    return len(state.promises.by_id) < promised or any(
        stand_together(state, requests[ident].queued.agent_type, queued.agent_type)
        for ident in state.promises.by_id
    )


def worth_trying(state: State) -> Slots:
    """Return a `(slots,)` mask of possibly unblocked buckets, with no false negatives."""
    table, freed = state.queue.lines, state.freed
    if freed.everything or len(freed.rows) > FREED_ROWS_MAX:
        return table.all_slots()
    slots = table.unknown()
    matrix = state.fleet.matrix
    for row in freed.rows:
        if state.fleet.is_node[row]:
            slots |= table.helped_by_node(matrix.free[row])
        else:
            slots |= table.helped_by_provider(matrix.capacity[row])
    if freed.quotas:
        slots |= table.helped_by_quotas(freed.quotas)
    return slots


def _could_help(state: State, slot: int, ask: Ask) -> bool:
    """Check a capacity-blocked bucket against the freed rows' devices and constraints."""
    if state.freed.everything or state.queue.lines.status[slot] != queue_buckets.ROOM:
        return True
    return any(_row_suits(state, row, ask) for row in state.freed.rows)


def _row_suits(state: State, row: int, ask: Ask) -> bool:
    fleet = state.fleet
    if not fleet.is_node[row]:
        return bool(ask.provider_parts)
    free = fleet.matrix.free[row]
    if not ask.node_parts or any(free[column] < amount for column, amount in ask.node_parts):
        return False
    if ask.constraints and not fleet.constraint_mask(ask.constraints)[row]:
        return False
    if not ask.gpu:
        return True
    models = fleet.model_mask(ask.models)[row : row + 1]
    return bool(fits_devices(fleet.device_free[row : row + 1], models, ask.gpu)[0])


@dataclass(slots=True)
class _Walk:
    """A position in one bucket. `shortest_ms` is the shortest duration blocked so far."""

    line: Line
    request_id: int
    behind: Iterator[int]
    shortest_ms: int


class Turns:
    """Tracks the request to try next in each bucket during one scheduling pass."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._walks: dict[int, _Walk] = {}

    def of(self, line: Line) -> int:
        """Return the ID of the bucket's next request to try."""
        walk = self._walks.get(line.slot)
        return walk.request_id if walk else line.first

    def go_on(self, line: Line, queued: Queued, ask: Ask, stop: Blocked | None) -> Blocked | None:
        """Record an attempt. Return the bucket's blocker, or None to keep trying it."""
        walk = self._walks.get(line.slot)
        if stop is None and walk is None:
            return None
        if stop is not None and walk is None:
            apart = self._stop_of_a_short_run(line, queued, ask, stop)
            if apart is not None:
                return apart
            walk = self._walks[line.slot] = self._walk(line, queued)
        assert walk is not None, "the bucket has no cursor"
        if stop is not None:
            walk.shortest_ms = min(walk.shortest_ms, _run_ms(queued))
        return self._step(walk)

    def end(self) -> None:
        """Point every bucket back at its first request."""
        for walk in self._walks.values():
            if walk.line.requests:
                self._state.queue.lines.set_turn(walk.line.slot, walk.line.first)

    def _stop_of_a_short_run(
        self, line: Line, queued: Queued, ask: Ask, stop: Blocked
    ) -> Blocked | None:
        """Return the blocker of the whole bucket, or None if a 1 ms request would fit."""
        state = self._state
        ahead = (
            state.reservations.any_booked() or bool(state.promises.by_id) or state.tell_runs_apart
        )
        if len(line.requests) == 1 or not ahead:
            return stop
        short = try_start(state, replace(queued, duration_ms=1), ask)
        if not isinstance(short, Blocked):
            return None
        same = (short.line, short.quota_row) == (stop.line, stop.quota_row)
        return stop if same else _BY_THIS_AND_THAT

    def _walk(self, line: Line, queued: Queued) -> _Walk:
        behind = iter([ident for ident in line.requests if ident > queued.request_id])
        return _Walk(line, queued.request_id, behind, _FOR_EVER + 1)

    def _step(self, walk: _Walk) -> Blocked | None:
        requests = self._state.queue.requests
        for ident in walk.behind:
            if _run_ms(requests[ident].queued) < walk.shortest_ms:
                walk.request_id = ident
                self._state.queue.lines.set_turn(walk.line.slot, ident)
                return None
        return _BY_THIS_AND_THAT


def _run_ms(queued: Queued) -> int:
    return queued.duration_ms or _FOR_EVER
