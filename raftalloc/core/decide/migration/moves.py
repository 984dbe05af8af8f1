"""Migrate allocations make-before-break, individually or to drain a node.

A replacement is granted first, on another node, with the same placement spec and end time and a
higher fencing token. Both use node capacity, but the original alone is charged to quotas, budgets
and shared providers until it ends. (Rules version 1 charges both.)
The holder receives a `Migrating` event, moves its work and releases the original. At the deadline
the original ends regardless, with reason `MIGRATED`.

The migration is aborted and the original kept if the replacement ends first or its node is lost at
the deadline. The replacement's lease lasts until one TTL after the deadline.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision, build_ended_event, not_live_rejection
from raftalloc.core.decide.migration.waits import Contest
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Migrate
from raftalloc.core.model.drains import DrainTried, schedule_drain_retry
from raftalloc.core.model.events import (
    MIGRATION_UNDONE,
    READY,
    Event,
    Granted,
    Migrating,
    Queued,
    Stayed,
)
from raftalloc.core.model.nested import decode_nested
from raftalloc.core.model.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.saved_request import (
    NO_REQUEUE,
    RequeueSpec,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.scheduler.admission import build_grant
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_replacement_request,
    competes,
    load_saved_request,
    shared_providers,
)
from raftalloc.core.scheduler.capacity_waits.waits import end_wait
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_rejection,
    compile_pending,
    compile_request,
    end_time_ms,
    try_relocate,
)
from raftalloc.core.scheduler.rejections import capacity_rejection
from raftalloc.core.scheduler.reservations.booking.elastic import lift_imposed_end
from raftalloc.core.scheduler.reservations.draws.draw_plans import (
    DrawPlan,
    place_unreserved,
    split_request,
)
from raftalloc.core.scheduler.reservations.draws.from_reservation import (
    check_replacement,
    is_left_behind,
)
from raftalloc.core.state.allocations.table import ColumnName
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.queue import buckets as queue_buckets
from raftalloc.core.state.quotas.tenancy import allocation_tenant
from raftalloc.core.state.root import State

MOVES_MAX = 1_000
"""Maximum migrations per drain attempt. Later attempts move the rest."""
LAST_RETRY_MS = 1_000
"""Minimum time before a drain's deadline at which it is retried early."""


def migrate(state: State, command: Migrate) -> Decision:
    """Grant a replacement and notify the holder. A repeat returns the same replacement."""
    row = state.allocations.row(command.allocation_id)
    if row < 0:
        return not_live_rejection(state, command.allocation_id)
    replacement = state.allocations.row(state.allocations.get(row, "replacement"))
    if replacement >= 0 and command.to in ("", _node_id(state, replacement)):
        return _build_outcome(state, replacement)
    rejection = check_migratable(state, row, command.to)
    if rejection is not None:
        return rejection
    allowed_nodes = target_mask(state, state.allocations.get(row, "node"), command.to)
    result = place_replacement(state, row, allowed_nodes)
    if isinstance(result, Rejection):
        return result
    deadline_ms = state.now_ms + command.grace_ms if command.grace_ms else 0
    yield from _start_migration(state, row, *result, deadline_ms)
    return _build_outcome(state, state.allocations.row(state.allocations.get(row, "replacement")))


def start_drain(state: State, row: int, deadline_ms: int) -> Generator[Event, None, int]:
    """Migrate allocations off a row, schedule any retry, and return the number moved."""
    moved = yield from evacuate(state, row, state.allocations.ids_on_supplier(row), deadline_ms)
    attempt = _schedule_retry(state, row, deadline_ms, 0, moved)
    if attempt.retry_ms or row in state.fleet.drains:
        yield attempt
    return moved


def retry_drain(state: State, node_id: str) -> Generator[Event, None, None]:
    """Retry migrating the allocations left on a draining node."""
    row = state.fleet.row(node_id)
    waited_ms = state.fleet.drains[row].wait_ms
    ids = state.allocations.ids_on_supplier(row)
    moved = yield from evacuate(state, row, ids, state.fleet.deadlines_ms[row])
    yield _schedule_retry(state, row, state.fleet.deadlines_ms[row], waited_ms, moved)


def _schedule_retry(
    state: State, row: int, deadline_ms: int, waited_ms: int, moved: int
) -> DrainTried:
    """Back off, but by at most half the time left, so that late capacity still saves work."""
    node_id = state.fleet.ids[row]
    left = _count_unmoved(state, row)
    attempt = schedule_drain_retry(node_id, state.now_ms, waited_ms, moved=moved, remaining=left)
    for wait in work.counted(state.waits.by_id.values(), 1):
        if wait.node_id == node_id and state.now_ms < wait.review_ms < attempt.retry_ms:
            attempt = replace(attempt, retry_ms=wait.review_ms)
    half_ms = (deadline_ms - state.now_ms) // 2
    if not state.rules.late_drain_retries or half_ms < LAST_RETRY_MS:
        return attempt
    return replace(attempt, retry_ms=min(attempt.retry_ms, state.now_ms + half_ms))


def _count_unmoved(state: State, row: int) -> int:
    """Count the allocations on a row that are not migrating."""
    allocations = state.allocations
    return sum(
        not allocations.get(allocations.row(allocation_id), "replacement")
        for allocation_id in allocations.ids_on_supplier(row)
    )


def evacuate(
    state: State, source_row: int, ids: list[int], deadline_ms: int
) -> Generator[Event, None, int]:
    """Migrate those of a node's or provider's allocations that fit elsewhere; return the count.

    Scarce capacity goes to the highest priority, then the oldest. After a failure, equivalent
    allocations are skipped until the next attempt. Those that do not fit compete for a place.
    """
    allocations = state.allocations
    moved = 0
    failed_keys: dict[Hashable, None] = {}
    contest = Contest(state, state.fleet.ids[source_row], deadline_ms)
    ids = sorted(
        ids,
        key=lambda allocation_id: (
            -allocations.get(allocations.row(allocation_id), "priority"),
            allocation_id,
        ),
    )
    for allocation_id in work.counted(ids, 20):
        row = allocations.row(allocation_id)
        if moved == MOVES_MAX:
            break
        is_competing = competes(state, row, deadline_ms)
        if not is_competing:
            yield from end_wait(state, allocation_id)
        rejection = _check_allocation(state, row)
        is_strict_member = rejection is not None and rejection.field == "gang_layout"
        if rejection and not (is_strict_member and load_saved_request(state, row).gang_id):
            continue
        key = _equivalence_key(state, row)
        if key in failed_keys and not (is_competing and contest.admits(row)):
            continue
        allowed_nodes = (
            target_mask(state, source_row, "") if state.fleet.is_node[source_row] else None
        )
        if is_strict_member:
            in_layout = _nodes_in_layout(state, row, source_row)
            allowed_nodes = in_layout if allowed_nodes is None else in_layout & allowed_nodes
        result = place_replacement(state, row, allowed_nodes)
        if is_competing and isinstance(result, Rejection):
            if (yield from contest.wait(row, allowed_nodes)):
                # With a wait, it passes the plans of lower priorities.
                result = place_replacement(state, row, allowed_nodes)
            if isinstance(result, Rejection):
                yield from contest.preempt(row, allowed_nodes if is_strict_member else None)
        if isinstance(result, Rejection):
            failed_keys[key] = None
        elif is_competing and (hold := contest.give_way(row, result[1])):
            yield hold
        else:
            yield from _start_migration(state, row, *result, deadline_ms)
            yield from end_wait(state, allocation_id)
            moved += 1
    return moved


def _nodes_in_layout(state: State, row: int, source_row: int) -> Mask:
    """Select the nodes to which a drain can move a member without breaking its strict layout."""
    terms = load_saved_request(state, row).terms
    nodes = column(state, "node")
    domains = state.fleet.domains(terms.gang_key)
    work.spend(50 + len(nodes) // 100)
    members = np.flatnonzero(column(state, "wish") == state.allocations.get(row, "wish"))
    others = members[members != row]
    if terms.gang_layout == GANG_STRICT_SPREAD:
        return np.isin(domains, [-1, *domains[nodes[others]].tolist()], invert=True)
    staying = others[(nodes[others] != source_row) & (column(state, "replacement")[others] == 0)]
    if len(staying):
        in_domain: Mask = domains == domains[nodes[staying[0]]]
        return in_domain
    # The whole gang leaves, so its first member goes where there is room for all.
    queued = build_replacement_request(state, row)
    capacity = FreeCapacity(state)
    demand = compile_request(state, queued)
    capacity.planned_starts = state.planned_starts
    assert isinstance(demand, Demand), "a live allocation has an unknown resource kind"
    demand = replace(demand, provider_parts=())
    end_ms = end_time_ms(state, queued)
    placements = place_gang(state, capacity, demand, len(members), len(members), end_ms)
    return np.isin(domains, [domains[placements[0].node]] if placements else [])


def _equivalence_key(state: State, row: int) -> Hashable:
    """Return a key shared by allocations with the same placement requirements."""
    names: tuple[ColumnName, ...] = (
        "agent",
        "agent_type",
        "workflow",
        "wish",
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


def build_stayed_event(state: State, allocation_id: int) -> Stayed:
    """Build the event that aborts a migration."""
    allocations = state.allocations
    names = state.strings
    row = allocations.row(allocation_id)
    return Stayed(
        allocation_id,
        names.text(allocations.get(row, "agent")),
        names.text(allocations.get(row, "workflow")),
        _node_id(state, row),
    )


def undo_migration(
    state: State, allocation_id: int, replacement: int
) -> Generator[Event, None, None]:
    """Keep an allocation and end its replacement, given by row."""
    stayed = build_stayed_event(state, allocation_id)
    ended = build_ended_event(state, replacement, MIGRATION_UNDONE)
    # An uncharged replacement must not outlive its link to the original.
    yield from (ended, stayed) if state.is_uncharged(replacement) else (stayed, ended)


def place_replacement(
    state: State, row: int, allowed_nodes: Mask | None
) -> tuple[Queued, Placement] | Rejection:
    """Return the request and placement for an allocation's replacement, or a rejection."""
    queued = build_replacement_request(state, row)
    demand = compile_request(state, queued)
    assert isinstance(demand, Demand), "a live allocation has an unknown resource kind"
    if reservation_id := state.allocations.get(row, "reservation_id"):
        return _place_draw(
            state, row, replace(queued, reservation_id=reservation_id), allowed_nodes
        )
    if shared := shared_providers(state, row):
        moving = tuple(part for part in demand.provider_parts if part[0] not in shared)
        demand = replace(demand, provider_parts=moving)
    result = try_relocate(state, queued, demand, allowed_nodes)
    if not isinstance(result, Blocked):
        result.suppliers.update(shared)
        return queued, result
    if result.reason == queue_buckets.CAPACITY:
        return capacity_rejection(state, demand, 1, allowed_nodes)
    return build_rejection(state, demand, result)


def _place_draw(
    state: State, row: int, queued: Queued, allowed_nodes: Mask | None
) -> tuple[Queued, Placement] | Rejection:
    """Place the replacement of a draw on the suppliers that its reservation has moved to."""
    reserved = state.reservations.by_id[queued.reservation_id].event.demand
    own, other = split_request(state, reserved, queued)
    plan = DrawPlan(compile_pending(state, own), [queued.reservation_id], [])
    if rejection := check_replacement(state, row, plan.reserved):
        return rejection
    kept: dict[int, int] = {}
    if other is not None:
        extra = compile_pending(state, other)
        kept = shared_providers(state, row)
        moving = tuple(part for part in extra.provider_parts if part[0] not in kept)
        completed = place_unreserved(state, queued, plan, replace(extra, provider_parts=moving))
        if isinstance(completed, Rejection):
            return completed
        plan = completed
    placement = plan.placement(state, queued, 0)
    placement = replace(placement, suppliers=kept | placement.suppliers)
    if allowed_nodes is not None and placement.node >= 0 and not allowed_nodes[placement.node]:
        allocation_id = str(state.allocations.get(row, "id"))
        return Rejection(rejections.NOT_MIGRATABLE, "reservation_id", allocation_id)
    return queued, placement


def check_migratable(state: State, row: int, to: str) -> Rejection | None:
    """Check the allocation and the target node, regardless of capacity."""
    return _check_allocation(state, row) or _check_target(state, row, to)


def _check_allocation(state: State, row: int) -> Rejection | None:
    """Reject reserved, preempted, already migrating and strictly placed gang allocations."""
    allocations = state.allocations
    allocation_id = str(state.allocations.get(row, "id"))
    reservation_id = allocations.get(row, "reservation_id")
    if reservation_id and not is_left_behind(state, row):
        numbers = (("reservation_id", reservation_id),)
        return Rejection(rejections.NOT_MIGRATABLE, "reservation_id", allocation_id, numbers)
    # An over-quota victim has a deadline but no preemptor.
    if allocations.get(row, "preempt_ms" if state.rules.minimal_victims else "preemptor"):
        return Rejection(rejections.NOT_MIGRATABLE, "preempt_ms", allocation_id)
    for field in ("replacement", "replaces"):
        if other_id := allocations.get(row, field):
            return Rejection(rejections.NOT_MIGRATABLE, field, allocation_id, ((field, other_id),))
    layout = load_saved_request(state, row).terms.gang_layout
    if layout in (GANG_STRICT_PACK, GANG_STRICT_SPREAD):
        return Rejection(rejections.NOT_MIGRATABLE, "gang_layout", allocation_id)
    return None


def _check_target(state: State, row: int, to: str) -> Rejection | None:
    """Reject an allocation without a node, or an unknown, identical, unready or closed target."""
    allocation_id = str(state.allocations.get(row, "id"))
    target = state.fleet.row(to)
    if state.allocations.get(row, "node") < 0:
        return Rejection(rejections.NOT_MIGRATABLE, "allocation_id", allocation_id)
    if not to:
        return None
    if target < 0 or not state.fleet.is_node[target]:
        return Rejection(rejections.UNKNOWN_NODE, "to", to)
    if target == state.allocations.get(row, "node"):
        return Rejection(rejections.NOT_MIGRATABLE, "to", allocation_id)
    if state.fleet.states[target] != READY:
        return Rejection(rejections.NODE_STATE, "to", to)
    if not state.may_use(state.strings.text(state.allocations.get(row, "agent_type")), target):
        return Rejection(rejections.POOL_DEDICATED, "pool", state.fleet.pool(target))
    return None


def target_mask(state: State, source_row: int, to: str) -> Mask:
    """Return a `(rows,)` mask of the target node if given, else all but the source."""
    mask: Mask = np.full(len(state.fleet.is_node), not to, np.bool_)
    mask[state.fleet.row(to) if to else source_row] = bool(to)
    return mask


def _start_migration(
    state: State, row: int, queued: Queued, placement: Placement, deadline_ms: int
) -> Generator[Event, None, None]:
    if placement.end_ms and not queued.reservation_id:
        demand = compile_pending(state, queued)
        (placement,), deferred = lift_imposed_end(state, queued, demand, [placement])
        yield from deferred
    granted = _build_replacement(state, row, queued, placement, deadline_ms)
    node_id = _node_id(state, row)
    yield granted
    yield Migrating(
        granted.replaces,
        granted.allocation_id,
        deadline_ms,
        queued.agent_id,
        queued.workflow_id,
        node_id,
    )


def _build_replacement(
    state: State, row: int, queued: Queued, placement: Placement, deadline_ms: int
) -> Granted:
    """Build the grant, with a lease that outlasts the migration deadline.

    The holder may not start renewing it before then.
    """
    granted = build_grant(state, queued, placement, 0, 0)
    expires_ms = granted.expires_ms
    if expires_ms:
        expires_ms = max(expires_ms, deadline_ms + queued.lease_ttl_ms)
        expires_ms = min(expires_ms, granted.ends_ms or expires_ms)
    replaces = state.allocations.get(row, "id")
    requeue_spec_id = state.allocations.get(row, "again")
    requeue_spec: RequeueSpec = (
        decode_nested(RequeueSpec, state.strings.text(requeue_spec_id))
        if requeue_spec_id
        else NO_REQUEUE
    )
    if state.rules.gang_identity:  # The saved request identifies the member's gang.
        granted = replace(granted, wish=load_saved_request(state, row))
    return replace(granted, expires_ms=expires_ms, replaces=replaces, again=requeue_spec)


def _node_id(state: State, row: int) -> str:
    node = state.allocations.get(row, "node")
    return state.fleet.ids[node] if node >= 0 else ""


def _build_outcome(state: State, replacement: int) -> Outcome:
    allocations = state.allocations
    return Outcome(
        DONE, allocations.get(replacement, "id"), 1, allocations.get(replacement, "token")
    )
