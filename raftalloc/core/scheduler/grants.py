"""Build the `Granted` event, and the events that create the records which it depends on."""

from collections.abc import Generator
from dataclasses import dataclass, replace

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.events import (
    Event,
    Granted,
    Queued,
    QuotaSet,
    WorkloadSet,
)
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.saved_request import NO_REQUEUE, build_saved_request
from raftalloc.core.placement.fragmentation import typical_shapes
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.scheduler.feasibility import end_time_ms
from raftalloc.core.scheduler.former_holders import with_regained
from raftalloc.core.scheduler.requeue import build_requeue_spec
from raftalloc.core.scheduler.roles import role_request
from raftalloc.core.scheduler.size_options import as_placed
from raftalloc.core.state.allocations.table import earlier_deadline
from raftalloc.core.state.quotas.tree import DEFAULT, QUOTAS_MAX
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Fallback(Queued):
    """A request that named a reservation, as an ordinary one for other nodes. It is never stored.

    Attributes:
        window_id: The ID of the reservation's group, whose end the allocation follows.
        own_end_ms: The end that the request's own duration gives, or 0.
    """

    window_id: int = 0
    own_end_ms: int = 0


def check_agent_type(state: State, agent_type: str) -> Rejection | None:
    """Reject an unconfigured agent type if those are disallowed or the quota tree is full."""
    if state.quotas.rejects_type(agent_type):
        return Rejection(rejections.UNKNOWN_QUOTA, "agent_type.unknown", agent_type)
    if state.quotas.row(agent_type) >= 0 or state.quotas.count() < QUOTAS_MAX:
        return None
    return Rejection(rejections.LIMIT_REACHED, "agent_type", "quotas", (("limit", QUOTAS_MAX),))


def ensure_quota(state: State, agent_type: str) -> Generator[Event]:
    """Create the implicit quota for a new agent type."""
    if state.quotas.row(agent_type) < 0:
        yield QuotaSet(agent_type, DEFAULT, (), implicit=True)


def ensure_workload(state: State) -> Generator[Event]:
    """Recompute the typical request shapes, which fragmentation scoring uses, if they are stale."""
    if state.demand_mix.is_stale(state.live_count()):
        yield WorkloadSet(state.live_count(), typical_shapes(state))


def build_grant(
    state: State,
    queued: Queued,
    placement: Placement,
    member: int,
    waited_ms: int,
    *,
    is_shared_draw: bool = False,
) -> Granted:
    """Build the `Granted` event for one member. `member` is its 0-based number within the request.

    `is_shared_draw` says that the request did not name the reservation in `queued` itself.
    """
    # A placement has an end of its own if a reservation imposes one. 0 means no end.
    end_ms = placement.end_ms or end_time_ms(state, queued)
    if queued.reservation_id:
        window_end = state.reservations.by_id[queued.reservation_id].event.end_ms
        end_ms = earlier_deadline(end_ms, window_end)
    # A request that names a reservation asks to end with it.
    is_imposed = bool(end_ms and not queued.duration_ms and (is_shared_draw or placement.end_ms))
    # A lease expires unless it is renewed, and at the latest when the run ends.
    expires_ms = state.now_ms + queued.lease_ttl_ms if queued.lease_ttl_ms else 0
    role = as_placed(role_request(queued, placement.role), placement)
    if expires_ms and end_ms:
        expires_ms = min(expires_ms, end_ms)
    demand = role.demand
    models = role.gpu_models
    if queued.terms.unplaced:  # Without cards, it counts against the models that are saved.
        models = placement.models or models
    # Migration and preemption need these later. The event stores them as `wish`, and stores what is
    # needed to requeue the allocation as `again`.
    saved = build_saved_request(models, role.constraints, queued.policy, role.terms)
    # With this rule, a grant records its gang, so that preemption can take the gang as a whole.
    if queued.gang and state.rules.gang_identity:
        work.spend(100)  # A gang's members are granted without a placement in between.
        saved = replace(saved, gang_id=queued.request_id, gang_size=queued.count)
    if queued.reservation_id and queued.duration_ms and state.rules.bookings_change_in_place:
        saved = replace(saved, end_ms=end_time_ms(state, queued))
    if isinstance(queued, Fallback):
        saved = replace(saved, end_ms=queued.own_end_ms, window_id=queued.window_id)
    if queued.terms.former_grants:
        saved = with_regained(state, saved, queued.terms, placement)
    suppliers = [placement.supplier_id(state, state.kinds.column(kind)) for kind, _ in demand]
    if placement.node >= 0:
        node_id = state.fleet.ids[placement.node]
    elif UNPLACED in suppliers:
        node_id = UNPLACED  # An external scheduler chooses the node later.
    else:
        node_id = ""  # Providers supply everything.
    return Granted(
        # A request sets aside one consecutive ID for each member.
        allocation_id=queued.request_id + member,
        request_id=queued.request_id,
        agent_id=queued.agent_id,
        agent_type=queued.agent_type,
        workflow_id=queued.workflow_id,
        principal=queued.principal,
        priority=queued.priority,
        demand=demand,
        node_id=node_id,
        suppliers=tuple(suppliers),
        devices=tuple([(str(device), amount) for device, amount in placement.devices]),
        token=state.token + 1,  # The next fencing token.
        expires_ms=expires_ms,
        ends_ms=end_ms,
        lease_ttl_ms=queued.lease_ttl_ms,
        reservation_id=queued.reservation_id,
        waited_ms=waited_ms,
        protected=queued.protected,
        labels=queued.terms.labels,
        alternative=placement.alternative,
        again=build_requeue_spec(state, queued, waited_ms) if queued.requeue else NO_REQUEUE,
        wish=saved,
        end_imposed=is_imposed and state.rules.revocable_ends,
        shared_draw=is_shared_draw and state.rules.revocable_ends,
    )
