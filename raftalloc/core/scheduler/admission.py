"""Whether a request may start now: quota first, then room; and the queue of those that may not.

A decision here is a generator of events: `machine` evolves each event before the generator goes on, so that the second
member of an array is decided against a state in which the first one already runs. The generator itself never writes.

Lines are tried in their order (`ordering`). A later request may start while an earlier one does not fit, where that
delays no start promised ahead of it (`promising`). Within a line first come is first served.

Whose turn it is in a line, where windows booked ahead or budgets tell its requests apart.

Requests of one line differ only in how long they run. Without windows ahead that makes no difference, and it is always
the first's turn. With windows ahead, or a budget, a long run may be blocked by what a shorter run, further back, would
not reach: then it is the turn of the next that runs shorter than any that was blocked, at its own place in the queue.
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
"""Grants from the queue in one settle; what is left goes on at the next entry."""
FREED_ROWS_MAX = 64
"""With more rows freed at once, looking at every line is quicker than comparing each row with all of them."""


# -- granting --------------------------------------------------------------------------------------


def quota_limit(state: State, agent_type: str) -> Rejection | None:
    """Why an agent type that nobody set a quota for may hold nothing: it is refused, or one quota node too many."""
    if state.quotas.allowances and state.quotas.refuses_unknown():
        row = state.quotas.row(agent_type)
        if row < 0 or state.quotas.implicit[row]:
            return Rejection(rejections.UNKNOWN_QUOTA, "agent_type.unknown", agent_type)
    if state.quotas.row(agent_type) >= 0 or state.quotas.count() < QUOTAS_MAX:
        return None
    return Rejection(rejections.LIMIT_REACHED, "agent_type", "quotas", (("limit", QUOTAS_MAX),))


def ensure_quota(state: State, agent_type: str) -> Generator[Event, None, None]:
    """The implicit quota node of an agent type that is seen for the first time."""
    if state.quotas.row(agent_type) < 0:
        yield QuotaSet(agent_type, DEFAULT, (), implicit=True)


def ensure_workload(state: State) -> Generator[Event, None, None]:
    """What is typically asked for, counted again when it may have changed."""
    if state.workload.is_stale(state.live_count()):
        yield WorkloadSet(state.live_count(), typical_shapes(state))


def grant(
    state: State, queued: Queued, placement: Placement, member: int, waited_ms: int
) -> Granted:
    """The event that starts one member."""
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
    """Grant members until none is left, one is blocked, or `most` (or one gang) have started.

    Answers how many run by now, and what stopped it.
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
            # After a grant, never at a try: a state that was restored tries more, and must not tell more.
            yield from ensure_workload(state)
        if queued.gang:
            break
    return started, None


# -- the queue -------------------------------------------------------------------------------------


def admit(state: State) -> Generator[Event, None, tuple[dict[int, Blocked], bool]]:
    """Start what can start of what waits. Answers the blocked slots, and by what; and whether all were looked at.

    Bounded by ADMITTED_MAX grants. Only the one whose turn it is in each line is tried, and only of lines that
    what was freed could help.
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
        assert isinstance(ask, Ask), "a waiting request asks for known kinds"
        if not _could_help(state, slot, ask):
            candidates[slot] = False
            continue
        waited_ms = state.now_ms - waiting.queued_ms
        promised = len(state.promises.by_id)
        # Where shares count, each member that starts may hand the turn to another agent type.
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
            # What was granted took room that other lines were counting on.
            admitted += started - before
            candidates = worth_trying(state)
            # Where they live may let others start that look at it.
            others = [one for one, found in blocked.items() if not found.by_others]
            candidates[others] = False
    turns.end()
    return blocked, admitted < ADMITTED_MAX


def _changes_ahead(state: State, queued: Queued, promised: int) -> bool:
    """Whether a grant lets others past promises that blocked them: one was taken, or its holder fell behind."""
    requests = state.queue.requests
    return len(state.promises.by_id) < promised or any(
        stand_together(state, requests[ident].queued.agent_type, queued.agent_type)
        for ident in state.promises.by_id
    )


def worth_trying(state: State) -> Slots:
    """(slots,): lines for which what blocked them may have changed. May be wrong towards yes, never towards no."""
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
    """A closer look at one line that was short of room: whether devices and constraints of a freed row suit it too."""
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


_FOR_EVER = 1 << 62
_BY_THIS_AND_THAT = Blocked(queue_buckets.UNKNOWN, 1)
"""One was blocked by this and another by that: the line is looked at whenever anything is freed."""


@dataclass(slots=True)
class _Walk:
    """One line being walked down. behind: what stands after request_id; shortest_ms: of the runs blocked so far."""

    line: Line
    request_id: int
    behind: Iterator[int]
    shortest_ms: int


class Turns:
    """The lines that are being walked down, within one pass over the queue."""

    def __init__(self, state: State) -> None:
        """Begin with the first of every line."""
        self._state = state
        self._walks: dict[int, _Walk] = {}

    def of(self, line: Line) -> int:
        """The request whose turn it is."""
        walk = self._walks.get(line.slot)
        return walk.request_id if walk else line.first

    def go_on(self, line: Line, queued: Queued, ask: Ask, stop: Blocked | None) -> Blocked | None:
        """After a try: what blocks the line by now, or None while there is another of it to try."""
        walk = self._walks.get(line.slot)
        if stop is None and walk is None:
            return None
        if stop is not None and walk is None:
            apart = self._stop_of_a_short_run(line, queued, ask, stop)
            if apart is not None:
                return apart
            walk = self._walks[line.slot] = self._walk(line, queued)
        assert walk is not None, "a line is walked down from here on"
        if stop is not None:
            walk.shortest_ms = min(walk.shortest_ms, _run_ms(queued))
        return self._step(walk)

    def end(self) -> None:
        """Every line stands where its first does again."""
        for walk in self._walks.values():
            if walk.line.requests:
                self._state.queue.lines.set_turn(walk.line.slot, walk.line.first)

    def _stop_of_a_short_run(
        self, line: Line, queued: Queued, ask: Ask, stop: Blocked
    ) -> Blocked | None:
        """What blocks the line where none behind can do better; None where a run that ends at once would fit now."""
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
