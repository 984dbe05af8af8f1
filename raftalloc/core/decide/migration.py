"""Migrate allocations make-before-break, individually or to drain a node.

A replacement is granted first, on another node, with the same placement spec and end time and a
higher fencing token. Capacity and quota must cover both allocations at once, or nothing changes.
The holder receives a `Migrating` event, moves its work and releases the original. At the deadline
the original ends regardless, with reason `MIGRATED`.

The migration is aborted and the original kept if the replacement ends first or its node is lost at
the deadline. The replacement's lease lasts until one TTL after the deadline.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable
from dataclasses import replace

import numpy as np

from raftalloc.core.decide.allocations import Decision, gone
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Migrate
from raftalloc.core.model.drains import next_try
from raftalloc.core.model.events import READY, Event, Granted, Migrating, Queued, Stayed
from raftalloc.core.model.nested import nested_of_text
from raftalloc.core.model.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.saved_request import NO_WISH, NOT_AGAIN, Again, Wish, wish_of_text
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.scheduler.admission import grant
from raftalloc.core.scheduler.feasibility import Blocked, ask_of, rejection_of, try_elsewhere
from raftalloc.core.scheduler.rejections import no_capacity
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.allocation_indexes import labels_of_text
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State

MOVES_MAX = 1_000
"""Maximum migrations per drain attempt. Later attempts move the rest."""


def migrate(state: State, command: Migrate) -> Decision:
    """Grant a replacement and notify the holder. A repeat returns the same replacement."""
    row = state.leases.row(command.allocation_id)
    if row < 0:
        return gone(state, command.allocation_id)
    replacement = state.leases.row(state.leases.get(row, "replacement"))
    if replacement >= 0 and command.to in ("", _node_of(state, replacement)):
        return _answer(state, replacement)
    refused = hindrance(state, row, command.to)
    if refused is not None:
        return refused
    among = others(state, state.leases.get(row, "node"), command.to)
    found = find_place(state, row, among)
    if isinstance(found, Rejection):
        return found
    deadline_ms = state.now_ms + command.grace_ms if command.grace_ms else 0
    yield from _move(state, row, *found, deadline_ms)
    return _answer(state, state.leases.row(state.leases.get(row, "replacement")))


def drain_now(state: State, row: int, deadline_ms: int) -> Generator[Event, None, int]:
    """Migrate allocations off a row, schedule any retry, and return the number moved."""
    moved = yield from _move_off(state, row, deadline_ms)
    tried = next_try(state.fleet.ids[row], state.now_ms, 0, moved=moved, left=_standing(state, row))
    if tried.retry_ms or row in state.fleet.drains:
        yield tried
    return moved


def drain_again(state: State, node_id: str) -> Generator[Event, None, None]:
    """Retry migrating the allocations left on a draining node."""
    row = state.fleet.row(node_id)
    waited_ms = state.fleet.drains[row].wait_ms
    moved = yield from _move_off(state, row, state.fleet.deadlines_ms[row])
    left = _standing(state, row)
    yield next_try(node_id, state.now_ms, waited_ms, moved=moved, left=left)


def _standing(state: State, row: int) -> int:
    """Count the allocations on a row that are not migrating."""
    leases = state.leases
    return sum(not leases.get(leases.row(ident), "replacement") for ident in leases.on(row))


def _move_off(state: State, leaving: int, deadline_ms: int) -> Generator[Event, None, int]:
    """Migrate a node's or provider's allocations that fit elsewhere; return the count.

    Scarce capacity goes to the highest priority, then the oldest. After a failure, equivalent
    allocations are skipped until the next attempt.
    """
    leases, moved = state.leases, 0
    in_vain: dict[Hashable, None] = {}
    ids = leases.on(leaving)
    ids.sort(key=lambda ident: (-leases.get(leases.row(ident), "priority"), ident))
    for ident in ids:
        row = leases.row(ident)
        if moved == MOVES_MAX:
            break
        if leases.get(row, "replacement") or _immovable(state, row) is not None:
            continue
        like = _likeness(state, row)
        if like in in_vain:
            continue
        among = others(state, leaving, "") if state.fleet.is_node[leaving] else None
        found = find_place(state, row, among)
        if not isinstance(found, Rejection):
            yield from _move(state, row, *found, deadline_ms)
            moved += 1
        else:
            in_vain[like] = None
    return moved


def _likeness(state: State, row: int) -> Hashable:
    """Return a key shared by allocations with the same placement requirements."""
    names = ("agent", "agent_type", "workflow", "wish", "labels", "ends_ms", "node")
    return (*(state.leases.get(row, name) for name in names), tuple(state.leases.parts(row)))


def stayed(state: State, allocation_id: int) -> Stayed:
    """Build the event that aborts a migration."""
    leases, names = state.leases, state.names
    row = leases.row(allocation_id)
    return Stayed(
        allocation_id,
        names.text(leases.get(row, "agent")),
        names.text(leases.get(row, "workflow")),
        _node_of(state, row),
    )


def find_place(state: State, row: int, among: Mask | None) -> tuple[Queued, Placement] | Rejection:
    """Return the request and placement for an allocation's replacement, or a rejection."""
    queued = as_request(state, row)
    ask = ask_of(state, queued)
    assert isinstance(ask, Ask), "a live allocation has an unknown resource kind"
    found = try_elsewhere(state, queued, ask, among)
    if not isinstance(found, Blocked):
        return queued, found
    if found.line == queue_buckets.ROOM:
        return no_capacity(state, ask, 1, among)
    return rejection_of(state, ask, found)


def hindrance(state: State, row: int, to: str) -> Rejection | None:
    """Check the allocation and the target node, regardless of capacity."""
    return _immovable(state, row) or _not_there(state, row, to)


def _immovable(state: State, row: int) -> Rejection | None:
    """Reject reserved, preempted, already migrating and strictly placed gang allocations."""
    leases, ident = state.leases, str(state.leases.get(row, "id"))
    for column, field in (
        ("reservation_id", "reservation_id"),
        ("preemptor", "preempt_ms"),
        ("replacement", "replacement"),
        ("replaces", "replaces"),
    ):
        other = leases.get(row, column)
        if other:
            numbers = ((field, other),) if column == field else ()
            return Rejection(rejections.NOT_MIGRATABLE, field, ident, numbers)
    layout = _wish(state, row).terms.gang_layout
    if layout in (GANG_STRICT_PACK, GANG_STRICT_SPREAD):
        return Rejection(rejections.NOT_MIGRATABLE, "gang_layout", ident)
    return None


def _not_there(state: State, row: int, to: str) -> Rejection | None:
    """Reject an allocation without a node, or an unknown, identical or unready target."""
    ident, target = str(state.leases.get(row, "id")), state.fleet.row(to)
    if state.leases.get(row, "node") < 0:
        return Rejection(rejections.NOT_MIGRATABLE, "allocation_id", ident)
    if not to:
        return None
    if target < 0 or not state.fleet.is_node[target]:
        return Rejection(rejections.UNKNOWN_NODE, "to", to)
    if target == state.leases.get(row, "node"):
        return Rejection(rejections.NOT_MIGRATABLE, "to", ident)
    if state.fleet.states[target] != READY:
        return Rejection(rejections.NODE_STATE, "to", to)
    return None


def others(state: State, leaving: int, to: str) -> Mask:
    """Return a `(rows,)` mask of the target node if given, else all but the source."""
    others: Mask = np.full(len(state.fleet.is_node), not to, np.bool_)
    others[state.fleet.row(to) if to else leaving] = bool(to)
    return others


def _move(
    state: State, row: int, queued: Queued, placement: Placement, deadline_ms: int
) -> Generator[Event, None, None]:
    made = _replacement(state, row, queued, placement, deadline_ms)
    node_id = _node_of(state, row)
    yield made
    yield Migrating(
        made.replaces,
        made.allocation_id,
        deadline_ms,
        queued.agent_id,
        queued.workflow_id,
        node_id,
    )


def _replacement(
    state: State, row: int, queued: Queued, placement: Placement, deadline_ms: int
) -> Granted:
    """Build the grant, with a lease that outlasts the migration deadline.

    The holder may not start renewing it before then.
    """
    made = grant(state, queued, placement, 0, 0)
    expires_ms = made.expires_ms
    if expires_ms:
        expires_ms = max(expires_ms, deadline_ms + queued.lease_ttl_ms)
        expires_ms = min(expires_ms, made.ends_ms or expires_ms)
    replaces, again = state.leases.get(row, "id"), state.leases.get(row, "again")
    kept: Again = nested_of_text(Again, state.names.text(again)) if again else NOT_AGAIN
    return replace(made, expires_ms=expires_ms, replaces=replaces, again=kept)


def as_request(state: State, row: int) -> Queued:
    """Build a request for an allocation's current resources and remaining duration."""
    leases, names = state.leases, state.names
    wish, ends_ms = _wish(state, row), leases.get(row, "ends_ms")
    labels = labels_of_text(names.text(leases.get(row, "labels")))
    return Queued(
        request_id=state.next_id,
        count=1,
        gang=False,
        agent_id=names.text(leases.get(row, "agent")),
        agent_type=names.text(leases.get(row, "agent_type")),
        workflow_id=names.text(leases.get(row, "workflow")),
        principal=names.text(leases.get(row, "principal")),
        priority=leases.get(row, "priority"),
        demand=tuple((state.kinds.names[kind], amount) for kind, amount, _ in leases.parts(row)),
        gpu_models=wish.gpu_models,
        constraints=wish.constraints,
        duration_ms=ends_ms - state.now_ms if ends_ms else 0,
        lease_ttl_ms=leases.get(row, "lease_ttl_ms"),
        policy=wish.policy,
        reservation_id=0,
        deadline_ms=state.now_ms,
        protected=bool(leases.get(row, "protected")),
        terms=replace(wish.terms, labels=labels) if labels else wish.terms,
    )


def _wish(state: State, row: int) -> Wish:
    text = state.names.text(state.leases.get(row, "wish"))
    return wish_of_text(text) if text else NO_WISH


def _node_of(state: State, row: int) -> str:
    node = state.leases.get(row, "node")
    return state.fleet.ids[node] if node >= 0 else ""


def _answer(state: State, replacement: int) -> Outcome:
    leases = state.leases
    return Outcome(DONE, leases.get(replacement, "id"), 1, leases.get(replacement, "token"))
