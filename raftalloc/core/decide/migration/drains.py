"""Migrate all allocations off a node or provider, and retry those that do not fit elsewhere.

Each attempt goes through the allocations by priority and starts a migration (see `moves`) for those
that fit. With the rule `capacity_waits`, the others compete: they may hold capacity as it is freed,
and preempt (see `waits`). Attempts repeat with backoff until every allocation has a replacement.

A gang with a *strict layout* must keep all its members in one topology domain, such as a rack (strict
packing), or each in a different one (strict spreading).
"""

from collections.abc import Generator, Hashable
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.decide.migration.moves import (
    check_allocation,
    has_strict_layout,
    place_replacement,
    start_migration,
    target_mask,
)
from raftalloc.core.decide.migration.waits import DrainWaits
from raftalloc.core.model.events import (
    DRAINING,
    Event,
    Queued,
)
from raftalloc.core.model.fleet.drains import DrainTried, schedule_drain_retry
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_SPREAD
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.quota.grant_changes import affordable_nodes
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_replacement_request,
    competes,
    load_saved_request,
)
from raftalloc.core.scheduler.capacity_waits.waits import end_wait
from raftalloc.core.scheduler.feasibility import (
    compile_request,
    end_time_ms,
)
from raftalloc.core.scheduler.gang_members import in_same_role
from raftalloc.core.state.allocations.table import ColumnName
from raftalloc.core.state.quotas.tenancy import allocation_tenant
from raftalloc.core.state.root import State

MOVES_MAX = 1_000
"""Maximum migrations per drain attempt. Later attempts move the rest."""
LAST_RETRY_MS = 1_000
"""Minimum time before a drain's deadline at which it is retried early."""


def start_drain(state: State, row: int, deadline_ms: int) -> Generator[Event, None, int]:
    """Migrate allocations off a fleet row, schedule any retry, and return the number moved."""
    moved = yield from evacuate(state, row, state.allocations.ids_on_supplier(row), deadline_ms)
    attempt = _schedule_retry(state, row, deadline_ms, waited_ms=0, moved=moved)
    # Record the attempt if it sets a retry, or must cancel that of an earlier drain.
    if attempt.retry_ms or row in state.fleet.drains:
        yield attempt
    return moved


def retry_drain(state: State, node_id: str) -> Generator[Event]:
    """Retry migrating the allocations left on a draining node."""
    row = state.fleet.row(node_id)
    waited_ms = state.fleet.drains[row].wait_ms
    ids = state.allocations.ids_on_supplier(row)
    moved = yield from evacuate(state, row, ids, state.fleet.deadlines_ms[row])
    yield _schedule_retry(state, row, state.fleet.deadlines_ms[row], waited_ms, moved)


def _schedule_retry(
    state: State, row: int, deadline_ms: int, waited_ms: int, moved: int
) -> DrainTried:
    """Schedule the next attempt with backoff.

    `waited_ms` is the previous delay. The result has `retry_ms=0` if nothing is left to move.

    A wait's hold stays on its target node until `review_ms`, after which an attempt may choose a better
    one. So the next attempt comes no later than that. With the rule `late_drain_retries` it also comes
    within half the time left to the deadline, so that capacity which appears late is still used.
    """
    node_id = state.fleet.ids[row]
    remaining = _count_unmoved(state, row)
    attempt = schedule_drain_retry(
        node_id, state.now_ms, waited_ms, moved=moved, remaining=remaining
    )
    for wait in work.counted(state.waits.by_id.values(), 1):
        if wait.node_id == node_id and state.now_ms < wait.review_ms < attempt.retry_ms:
            attempt = replace(attempt, retry_ms=wait.review_ms)
    half_ms = (deadline_ms - state.now_ms) // 2  # Negative if there is no deadline.
    if not state.rules.late_drain_retries or half_ms < LAST_RETRY_MS:
        return attempt
    return replace(attempt, retry_ms=min(attempt.retry_ms, state.now_ms + half_ms))


def _count_unmoved(state: State, row: int) -> int:
    """Count the allocations on a fleet row that are not migrating."""
    allocations = state.allocations
    return sum(
        not allocations.get(allocations.row(allocation_id), "replacement")
        for allocation_id in allocations.ids_on_supplier(row)
    )


def evacuate(
    state: State, source_row: int, ids: list[int], deadline_ms: int, *, may_wait: bool = True
) -> Generator[Event, None, int]:
    """Migrate those of a node's or provider's allocations that fit elsewhere; return the count.

    Scarce capacity goes to the highest priority, then the oldest. Each allocation has one outcome:

    - It is skipped, because it may not move, or because an equivalent one has just failed to fit and
      waiting for capacity would not help.
    - It does not fit, and stays until the next attempt. If it competes, it waits and may preempt.
    - It fits, but competes with a higher priority that may want the capacity, and gives way for now.
    - It fits, and starts to migrate.

    Without `may_wait`, none competes.
    """
    for_drain = state.rules.moves_follow_drains and state.fleet.states[source_row] == DRAINING
    # A maintenance window or a pool can clear a draining node too, by a deadline of its own.
    for_drain = for_drain and deadline_ms == state.fleet.deadlines_ms[source_row]
    moved = 0
    failed_keys: dict[Hashable, None] = {}
    drain_waits = DrainWaits(state, state.fleet.ids[source_row], deadline_ms)
    for allocation_id in work.counted(_by_priority(state, ids), 20):
        if moved == MOVES_MAX:
            break
        row = state.allocations.row(allocation_id)
        is_competing = may_wait and competes(state, row, deadline_ms)
        if not is_competing:
            yield from end_wait(state, allocation_id)  # It may have competed in an earlier attempt.
        if not _may_move(state, row):
            continue
        key = _equivalence_key(state, row)
        if key in failed_keys and not (is_competing and drain_waits.can_help(row)):
            continue

        allowed_nodes = _allowed_nodes(state, row, source_row)
        if is_competing:
            result = yield from _place_or_compete(state, row, allowed_nodes, drain_waits)
        else:
            result = place_replacement(state, row, allowed_nodes)
        if isinstance(result, Rejection):
            failed_keys[key] = None
            continue

        queued, placement = result
        if is_competing and (brief_wait := drain_waits.give_way(row, placement)):
            yield brief_wait
            continue
        yield from start_migration(state, row, queued, placement, deadline_ms, for_drain=for_drain)
        yield from end_wait(state, allocation_id)
        moved += 1
    return moved


def _may_move(state: State, row: int) -> bool:
    """Return whether a drain may migrate an allocation.

    Unlike `Migrate`, a drain moves the members of a strict layout, provided that it can find their gang.
    """
    if check_allocation(state, row):
        return False
    if has_strict_layout(state, row):
        # Grants made without the rule `gang_identity` have no `gang_id`.
        return bool(load_saved_request(state, row).gang_id)
    return True


def _place_or_compete(
    state: State, row: int, allowed_nodes: Mask | None, drain_waits: DrainWaits
) -> Generator[Event, None, tuple[Queued, Placement] | Rejection]:
    """Place a replacement. If it does not fit, wait for capacity, and preempt if possible."""
    result = place_replacement(state, row, allowed_nodes)
    if not isinstance(result, Rejection):
        return result
    # Only a strict layout or a budget restricts the nodes on which victims are sought.
    victim_nodes = affordable_nodes(
        state, row, allowed_nodes if has_strict_layout(state, row) else None
    )
    allowed_nodes = affordable_nodes(state, row, allowed_nodes)
    has_begun_waiting = yield from drain_waits.wait(row, allowed_nodes)
    if has_begun_waiting:  # It may now use capacity that is planned for lower priorities.
        result = place_replacement(state, row, allowed_nodes)
    if isinstance(result, Rejection):
        yield from drain_waits.preempt(row, victim_nodes)
    return result


def _by_priority(state: State, ids: list[int]) -> list[int]:
    """Sort allocation IDs by highest priority, then oldest."""
    allocations = state.allocations

    def rank(allocation_id: int) -> tuple[int, int]:
        return -allocations.get(allocations.row(allocation_id), "priority"), allocation_id

    return sorted(ids, key=rank)


def _allowed_nodes(state: State, row: int, source_row: int) -> Mask | None:
    """Select the nodes that a replacement may use. None allows all, as when leaving a provider."""
    other_nodes = target_mask(state, source_row, to="") if state.fleet.is_node[source_row] else None
    if not has_strict_layout(state, row):
        return other_nodes
    in_layout = _nodes_in_layout(state, row, source_row)
    return in_layout if other_nodes is None else in_layout & other_nodes


def _nodes_in_layout(state: State, row: int, source_row: int) -> Mask:
    """Select the nodes to which a drain can move a member without breaking its strict layout."""
    terms = load_saved_request(state, row).terms
    nodes = column(state, "node")  # The fleet row of each allocation row.
    domains = state.fleet.domains(terms.gang_key)  # The domain number of each fleet row.
    work.spend(50 + len(nodes) // 100)
    members = np.flatnonzero(in_same_role(state, state.allocations.get(row, "wish")))
    others = members[members != row]
    if terms.gang_layout == GANG_STRICT_SPREAD:
        used_domains = domains[nodes[others]].tolist()
        # -1 marks nodes without a domain.
        return np.isin(domains, [-1, *used_domains], invert=True)
    # Strict packing: join the members that stay, if there are any. Replacements count as staying, so
    # once one member has moved, the rest follow it.
    is_migrating = column(state, "replacement")[others] != 0
    staying = others[(nodes[others] != source_row) & ~is_migrating]
    if len(staying):
        in_domain: Mask = domains == domains[nodes[staying[0]]]
        return in_domain
    # The whole gang leaves, so its first member goes where there is room for all.
    gang_node = _find_room_for_gang(state, row, len(members))
    return np.isin(domains, [] if gang_node is None else [domains[gang_node]])


def _find_room_for_gang(state: State, row: int, member_count: int) -> int | None:
    """Place a member's whole gang anew. Return the first node row, or None if it does not fit."""
    queued = build_replacement_request(state, row)
    capacity = FreeCapacity(state)
    capacity.planned_starts = state.planned_starts  # Leave what is kept for pending requests.
    demand = compile_request(state, queued)
    assert isinstance(demand, Demand), "a live allocation has an unknown resource kind"
    demand = replace(demand, provider_parts=())  # Only the choice of nodes matters here.
    if (affordable := affordable_nodes(state, row, None, member_count)) is not None:
        limits = tuple((node, member_count) for node in np.flatnonzero(affordable).tolist())
        demand = replace(demand, node_limits=limits)
    end_ms = end_time_ms(state, queued)
    placements = place_gang(
        state, capacity, demand, members=member_count, min_members=member_count, end_ms=end_ms
    )
    return placements[0].node if placements else None


def _equivalence_key(state: State, row: int) -> Hashable:
    """Return a key shared by allocations with the same placement requirements."""
    names: tuple[ColumnName, ...] = (
        "agent",
        "agent_type",
        "workflow",
        "wish",  # The saved request: constraints and placement spec.
        "labels",
        "ends_ms",
        "node",
        "reservation_id",
    )
    return (
        *(state.allocations.get(row, name) for name in names),
        tuple(state.allocations.parts(row)),
        allocation_tenant(state, row),
    )
