"""Clear a moved node of the *misplaced* allocations: those that may not use its new pool.

An eviction migrates them, or preempts those that it can if the move asked for that. It is retried
every `RETRY_MS` until the node is clear, and ends the remaining ones at its deadline, if it has one.
Unlike a drain, it leaves the node open to the work of the new pool.

A `PoolEviction` event with `retry_ms=0` ends the eviction. An allocation's `wish` column is its saved
request, which the members of a gang share. A `supplier` is a fleet row.

Each victim's notice names the `eviction_id` as its preemptor.
"""

from collections.abc import Generator
from dataclasses import replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.decide import forced_ends
from raftalloc.core.decide.migration.drains import evacuate
from raftalloc.core.model.events import DRAINED, Event
from raftalloc.core.model.fleet.pools import KEEP, POOL_ATTRIBUTE, PREEMPT, PoolEviction
from raftalloc.core.model.scheduling.constraints import satisfies
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.model.scheduling.waits import CapacityWaitEnded
from raftalloc.core.preemption.eligibility import (
    Gangs,
    is_row_preemptible,
    is_running,
)
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.scheduler.gang_members import in_same_gangs
from raftalloc.core.scheduler.reservations.draws.from_reservation import is_left_behind
from raftalloc.core.state.root import State

RETRY_MS: Final = 30_000

Events = Generator[Event]


def misplaced_ids(state: State, supplier: int) -> list[int]:
    """Return the allocations on a supplier whose tenant its pool excludes, or that need another pool."""
    ids = state.allocations.ids_on_supplier(supplier)
    return [
        allocation_id
        for allocation_id in work.counted(ids, 20)
        if _is_misplaced(state, state.allocations.row(allocation_id), supplier)
    ]


def _is_misplaced(state: State, row: int, supplier: int) -> bool:
    get = state.allocations.get
    text = state.strings.text
    fleet = state.fleet
    if not state.may_use(text(get(row, "agent_type")), supplier):
        return True
    if get(row, "reservation_id"):
        # It follows its reservation, so it is misplaced once that has left this supplier altogether.
        booking = state.reservations.by_id[get(row, "reservation_id")].event
        return is_left_behind(state, row) and fleet.ids[supplier] not in booking.suppliers
    if not fleet.is_node[supplier]:
        return False  # The pool that a request asked for is checked only for its node.
    # A request can ask for a pool by name, or through constraints on the pool attribute.
    saved = decode_saved_request(text(get(row, "wish")))
    pool_constraints = tuple(
        constraint for constraint in saved.constraints if constraint.key == POOL_ATTRIBUTE
    )
    names_other_pool = saved.terms.pool not in ("", fleet.pool(supplier))
    return names_other_pool or not satisfies(fleet.attributes(supplier), pool_constraints)


def cancel(state: State, node_id: str) -> Events:
    """End a node's eviction, if it has one, and spare its victims."""
    if eviction := state.pools.evictions.get(node_id):
        for allocation_id in state.allocations.victim_ids(eviction.eviction_id):
            yield build_spared_event(state, allocation_id)
        yield replace(eviction, retry_ms=0)


def start(state: State, node_id: str, running: int, timeout_ms: int) -> Events:
    """Start the eviction that a move asks for, if the node has anything to evict.

    `running` is the action for misplaced work: `KEEP`, `DRAIN` (migrate) or `PREEMPT`.
    """
    if running != KEEP and misplaced_ids(state, state.fleet.row(node_id)):
        deadline_ms = state.now_ms + timeout_ms if timeout_ms else 0
        eviction = PoolEviction(
            node_id=node_id,
            eviction_id=state.next_id,
            preempts=running == PREEMPT,
            deadline_ms=deadline_ms,
            retry_ms=0,
        )
        # It is recorded first, since the notices and waits of the attempt refer to it.
        yield _with_retry(state, eviction)
        yield from _attempt(state, eviction)


def retry(state: State, node_id: str) -> Events:
    """Try again, end what remains at the deadline, and finish once the node is clear."""
    eviction = state.pools.evictions[node_id]
    allocations = state.allocations
    supplier = state.fleet.row(node_id)
    if 0 < eviction.deadline_ms <= state.now_ms:
        ids = misplaced_ids(state, supplier)
        yield from forced_ends.end_all(state, ids, DRAINED, completes_moves=True)
    yield from _attempt(state, eviction)
    # Victims can remain on other nodes: the rest of a gang that lost members here.
    is_over = not misplaced_ids(state, supplier) and eviction.eviction_id not in allocations.victims
    yield replace(eviction, retry_ms=0) if is_over else _with_retry(state, eviction)


def _with_retry(state: State, eviction: PoolEviction) -> PoolEviction:
    """Return the eviction with the time of its next attempt, which is no later than its deadline."""
    retry_ms = state.now_ms + RETRY_MS
    if eviction.deadline_ms > state.now_ms:
        retry_ms = min(retry_ms, eviction.deadline_ms)
    return replace(eviction, retry_ms=retry_ms)


def _attempt(state: State, eviction: PoolEviction) -> Events:
    """Notify or spare the victims, and migrate the allocations that are not preempted."""
    supplier = state.fleet.row(eviction.node_id)
    ids = misplaced_ids(state, supplier)
    # End the waits for capacity of the allocations that no longer have to leave.
    if supplier not in state.fleet.drains:  # Otherwise every allocation still has to leave.
        for wait in list(state.waits.by_id.values()):
            if wait.node_id == eviction.node_id and wait.owner_id not in ids:
                yield CapacityWaitEnded(wait.owner_id)
    if eviction.preempts:
        yield from _update_victims(state, eviction, ids)
    # This skips victims, which may not migrate.
    yield from evacuate(state, supplier, ids, eviction.deadline_ms)


def _update_victims(state: State, eviction: PoolEviction, misplaced: list[int]) -> Events:
    """Make the victims exactly the preemptible misplaced allocations and the gangs they break."""
    allocations = state.allocations
    notified = dict.fromkeys(map(allocations.row, allocations.victim_ids(eviction.eviction_id)))
    rows = work.counted(map(allocations.row, misplaced), 5)
    # A notified allocation no longer counts as preemptible, but stays a victim.
    victims = [row for row in rows if row in notified or is_row_preemptible(state, row)]
    victims = _with_broken_gangs(state, victims, list(notified))
    deadline_ms = state.grace_end_ms
    # The eviction's deadline, if it has one, cuts the grace period short.
    deadline_ms = min(deadline_ms, eviction.deadline_ms or deadline_ms)
    for row in victims:
        if row in notified:
            del notified[row]
        else:
            yield build_preempting_event(state, row, eviction.eviction_id, deadline_ms)
    for row in notified:  # The remaining rows are no longer victims.
        yield build_spared_event(state, allocations.get(row, "id"))


def _with_broken_gangs(state: State, victims: list[int], notified: list[int]) -> list[int]:
    """Add the other members of the gangs that the victims would leave below their minimum."""
    saved_ids = dict.fromkeys(state.allocations.get(row, "wish") for row in victims)
    gang_saved_ids = [
        saved_id
        for saved_id in saved_ids
        if decode_saved_request(state.strings.text(saved_id)).gang_size
    ]
    if not gang_saved_ids:
        return victims
    # The allocation rows that count towards a gang's size: those that are not already on their way out.
    is_counted = is_running(state)
    work.spend(100 + len(is_counted) // 100)
    is_counted[notified] = True  # This eviction may still spare its own victims.
    return Gangs(state, is_counted & in_same_gangs(state, gang_saved_ids)).with_stranded(victims)
