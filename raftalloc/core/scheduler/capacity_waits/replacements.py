"""Describe the replacement of a migrating allocation as a request.

The placement requirements come from the original's saved request.
"""

from dataclasses import dataclass, replace

from raftalloc.core.model.events import Queued
from raftalloc.core.model.events.preemption import FOR_NODE
from raftalloc.core.model.quantities import GPU, GPU_COLUMN
from raftalloc.core.model.scheduling.saved_request import (
    NO_SAVED_REQUEST,
    SavedRequest,
    decode_saved_request,
)
from raftalloc.core.quota.model_usage import allocation_models, charged_parts, limited_models
from raftalloc.core.scheduler.model_choices import group_models
from raftalloc.core.state.allocations.indexes import decode_labels
from raftalloc.core.state.quotas.tenancy import allocation_tenant
from raftalloc.core.state.reservations.table import DISTANT_MS, SERVING_STATES
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Replacement(Queued):
    """A request that needs no quota, because `allocation_id` bears its charge. It is never stored."""

    allocation_id: int = 0


def build_replacement_request(state: State, row: int) -> Replacement:
    """Build a request for an allocation's current resources and remaining duration."""
    allocations = state.allocations
    names = state.strings
    saved = load_saved_request(state, row)
    ends_ms = allocations.get(row, "ends_ms")
    labels = decode_labels(names.text(allocations.get(row, "labels")))
    return Replacement(
        allocation_id=allocations.get(row, "id"),
        request_id=state.next_id,  # The ID that the replacement would get.
        count=1,
        gang=False,
        agent_id=names.text(allocations.get(row, "agent")),
        agent_type=names.text(allocations.get(row, "agent_type")),
        workflow_id=names.text(allocations.get(row, "workflow")),
        principal=names.text(allocations.get(row, "principal")),
        priority=allocations.get(row, "priority"),
        demand=tuple(
            (state.kinds.names[kind], amount) for kind, amount, _ in allocations.parts(row)
        ),
        gpu_models=_covered_models(state, row, saved.gpu_models),
        constraints=saved.constraints,
        duration_ms=ends_ms - state.now_ms if ends_ms else 0,
        lease_ttl_ms=allocations.get(row, "lease_ttl_ms"),
        policy=saved.policy,
        reservation_id=0,
        deadline_ms=state.now_ms,  # It never waits in the queue.
        protected=bool(allocations.get(row, "protected")),
        terms=replace(saved.terms, labels=labels) if labels else saved.terms,
        tenant=allocation_tenant(state, row),
    )


def _covered_models(state: State, row: int, accepted: tuple[str, ...]) -> tuple[str, ...]:
    """Return the GPU models that a replacement can take without any further quota."""
    agent_type = state.quotas.names[state.allocations.get(row, "quota")]
    limited = limited_models(state, agent_type)
    gpu = dict(charged_parts(state, row)).get(GPU_COLUMN, 0) if limited else 0
    reservation = state.reservations.by_id.get(state.allocations.get(row, "reservation_id"))
    if not gpu or (reservation and GPU in reservation.remaining):
        return accepted  # A draw of reserved cards follows its reservation.
    charged = allocation_models(state, row)
    groups = group_models(state, limited, accepted)
    covered = [key for key in groups if all(charged.get(column) == gpu for column in key)]
    if len(covered) == len(groups):
        return accepted
    return tuple(model for key in covered for model in groups[key]) or accepted


def load_saved_request(state: State, row: int) -> SavedRequest:
    """Return the placement requirements with which an allocation was granted."""
    text = state.strings.text(state.allocations.get(row, "wish"))
    return decode_saved_request(text) if text else NO_SAVED_REQUEST


def shared_providers(state: State, row: int) -> dict[int, int]:
    """Return the provider rows that an allocation's replacement keeps using, by kind column.

    Without the rule `migration_charged_once` there are none, and it needs its own amounts.
    """
    fleet = state.fleet
    agent_type = state.strings.text(state.allocations.get(row, "agent_type"))
    return {
        kind: supplier
        for kind, _, supplier in state.allocations.parts(row)
        if state.rules.migration_charged_once
        and not (fleet.is_node[supplier] or fleet.is_lost(supplier))
        and fleet.states[supplier] in SERVING_STATES
        and state.may_use(agent_type, supplier)
        and not _is_closing(state, supplier)
    }


def _is_closing(state: State, supplier: int) -> bool:
    """Return whether a provider's maintenance is near or under way."""
    windows = state.reservations.maintenance_on(state.fleet.ids[supplier])
    return bool(windows) and windows[0].event.start_ms < state.now_ms + DISTANT_MS


def build_moving_request(state: State, row: int) -> Replacement:
    """Build a request for only those resources that need another supplier."""
    request = build_replacement_request(state, row)
    shared = shared_providers(state, row)
    needed = tuple(pair for pair in request.demand if state.kinds.column(pair[0]) not in shared)
    return replace(request, demand=needed)


def competes(state: State, row: int, deadline_ms: int) -> bool:
    """Return whether an allocation that must leave by a deadline (0 for none) competes for a place.

    If so, it may keep freed capacity, preempt, and make a pool grow. That needs the rule
    `capacity_waits`.
    """
    get = state.allocations.get
    if not state.rules.capacity_waits:
        return False
    if get(row, "reservation_id"):
        return False  # Its reservation competes for it.
    if load_saved_request(state, row).terms.non_migratable:
        return False
    is_victim = get(row, "preempt_ms") and get(row, "preemptor") != FOR_NODE
    if is_victim or get(row, "replacement") or get(row, "replaces"):
        return False  # A move cannot save it, or it is already part of a migration.
    if 0 < deadline_ms <= state.now_ms:
        return False  # Its time to leave is already up.
    # One that ends by itself before the deadline, or else within a grace period, needs no place.
    leave_by_ms = deadline_ms or state.grace_end_ms
    ends_in_time = 0 < get(row, "ends_ms") <= leave_by_ms
    return not ends_in_time
