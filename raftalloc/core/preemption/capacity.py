"""Track how many members of a request would fit on the fleet as victims are chosen.

Members are identical, so a count per node and provider, its member slots, decides whether they fit.
That keeps the test independent of any one placement, and cheap enough to repeat for every victim.
For example, with members of 4 CPUs, a node with 6 free has one slot. A victim of 1 CPU leaves it at
one, and another of 1 CPU makes it two.

`kind` is a resource column, `node` a fleet row and `victim` an allocation row.

Only capacity that stays free throughout the run counts. The trial starts from what is free now,
with the earlier claims completed: their victims gone and their preemptors running. A node or
provider that a reservation or planned start will need during the run has a timeline: its free
capacity now and at each such start. It counts at the minimum over those points.

A gang's layout can confine its members by domain. Strict pack puts all of them in one domain, and
strict spread puts each in its own.
"""

from collections import defaultdict
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU, GPU_COLUMN
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_ANY,
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import split_gpu
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import members_per_node, place_gang
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.timeline import build_profile
from raftalloc.core.preemption.eligibility import column, freed_parts
from raftalloc.core.preemption.holdings import Holdings, add_device_units
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.fleet.matrix import score_rows
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

Kinds = tuple[int, ...]
"""Resource columns."""
Timeline = list[tuple[int, Column, Column]]
"""One row's `(time or 0 for now, free by kind, free by device)`."""


@dataclass(frozen=True, slots=True)
class Target:
    """One option of a request, to run from `start_ms` until `end_ms` (0 for no end).

    An option is the primary demand or an alternative. `respects` selects the planned starts, other than
    claims, that it must not delay. Only an explanation assumes that a victim `frees_kept_cards`.
    """

    option: Queued
    demand: Demand
    start_ms: int
    end_ms: int
    respects: Callable[[PlannedStart], bool]
    frees_kept_cards: bool = False

    def earlier_claims(self, state: State) -> list[PlannedStart]:
        """Return the other requests' claims that are due by the start."""
        plans = state.planned_starts
        own_id = self.option.request_id
        others = (plans.by_id[request_id] for request_id in plans.claims if request_id != own_id)
        return [claim for claim in others if claim.event.start_ms <= self.start_ms]


def victims_of(state: State, claims: list[PlannedStart]) -> Column:
    """Return the allocation rows that are being preempted for these claims."""
    victims = state.allocations.victims
    rows = [row for claim in claims for row in victims.get(claim.event.request_id, ())]
    return np.array(rows, np.int64)


class CapacityTrial:
    """The capacity that stays free throughout a target's run.

    Attributes:
        demand: The member that is being counted. `focus` changes it.
        holdings: What the candidates hold.
        nodes: The nodes that would fit a member if all the candidates ended.
        members_max: An upper bound on the members that those nodes would fit.
        free: The capacity with the current victims gone.
        providers: The usable provider rows for each cluster-wide kind.
        slots: The members that fit on each node with the current victims gone.
        domain_slots: The sum of `slots` in each domain.
        domains: Each node's domain in the gang layout. There is just one if it has no layout.
    """

    def __init__(self, state: State, target: Target, candidates: Column) -> None:
        demand = target.demand
        # A layout binds only the members of a gang.
        if not target.option.gang:
            demand = replace(demand, spec=replace(demand.spec, gang_layout=GANG_ANY))
        self._state = state
        self._target = target
        self.demand = demand
        self.free = FreeCapacity(state).copy()
        # The timelines account for the future, so placement must not check it again.
        self.free.planned_starts = None
        self._complete_earlier_claims()
        self.domains = np.zeros(len(state.fleet.is_node), np.int64)
        if demand.spec.gang_layout != GANG_ANY:
            self.domains = state.fleet.domains(demand.spec.gang_key)
        # Free capacity now and at each future commitment, for the rows that have any.
        self._timelines: dict[int, Timeline] = {}
        # When a claim is planned again, its victims are candidates that already have a preemption notice.
        has_notice = column(state, "preempt_ms").take(candidates) > 0
        self._notified = dict.fromkeys(candidates[has_notice].tolist())
        self._select_suppliers(candidates)
        self._apply_commitments()
        self._count_slots()

    def focus(self, demand: Demand, candidates: Column) -> None:
        """Count members of another role from now on."""
        self.demand = demand
        self._select_suppliers(candidates)
        self._count_slots()

    def _complete_earlier_claims(self) -> None:
        """Free the victims of the claims that are due by the start, and take what they claim."""
        state = self._state
        claims = self._target.earlier_claims(state)
        # A migration that preempts has a claim too, which is stored with the capacity waits.
        for owner_id in state.waits.claims.values():
            migration_claim = state.waits.holds[owner_id]
            if migration_claim.event.start_ms <= self._target.start_ms:
                claims.append(migration_claim)
        _release_all(state, self.free, victims_of(state, claims))
        _subtract_plans(state, claims, self.free)

    def _select_suppliers(self, candidates: Column) -> None:
        """Find the providers and nodes that could serve a member if every candidate ended."""
        state = self._state
        demand = self.demand
        self.providers = {
            kind: ready_providers(state, demand, kind) for kind, _ in demand.provider_parts
        }
        self.holdings = Holdings(state, demand, candidates)
        ceiling = self.slots_without(self.holdings)
        self.nodes: Mask = ceiling > 0
        self.members_max = self.members_on_nodes(ceiling)

    def _count_slots(self) -> None:
        self.slots = self.slots_without(None)
        self.domain_slots = self.sum_by_domain(self.slots)

    def _is_usable(self, row: int) -> bool:
        """Return whether a member could use a fleet row. Other rows need no timeline."""
        return self.nodes[row] or any(row in rows for rows in self.providers.values())

    def slots_without(self, ended: Holdings | None) -> Column:
        """Return an upper bound on each node's members if the allocations in `ended` also ended.

        With None, only the current victims are gone.
        """
        state = self._state
        demand = self.demand
        free = self.free
        slots = np.zeros(len(self.domains), np.int64)
        if not demand.node_parts:
            return slots
        work.spend(50 + len(slots) // 20)
        if ended is not None:
            # A shallow copy suffices, because the arrays that change are replaced.
            free = copy(free)
            free.free = free.free[:, : len(state.kinds)].copy(order="F")
            for kind, amounts in ended.totals.items():
                free.free[:, kind] += amounts
            if demand.gpu:
                free.device_free = free.device_free + ended.device_units
        if demand.spec.has_topology_rules:
            # Victims can change what these rules allow, so `labels` checks them separately.
            demand = replace(demand, spec=replace(demand.spec, spread=(), affinity=()))
        nodes = np.flatnonzero(feasible_nodes(state, free, demand) & (self.domains >= 0))
        slots[nodes] = members_per_node(state, free, demand, nodes)
        return slots

    def sum_by_domain(self, slots: Column) -> Column:
        totals = np.zeros(self.domains.max(initial=0) + 1, np.int64)
        nodes = np.flatnonzero(slots)
        np.add.at(totals, self.domains[nodes], slots[nodes])
        return totals

    def members_on_nodes(self, slots: Column | None = None) -> int:
        """Count the members that the layout allows on `slots`, by default the current ones."""
        if not self.demand.node_parts:  # Nodes set no bound.
            return self._target.option.count
        totals = self.domain_slots if slots is None else self.sum_by_domain(slots)
        if self.demand.spec.gang_layout == GANG_STRICT_SPREAD:
            return int(np.count_nonzero(totals))
        if self.demand.spec.gang_layout == GANG_STRICT_PACK:
            return int(totals.max())
        return int(totals.sum())

    def short_provider_kinds(self, members: int) -> Kinds:
        """Return the cluster-wide kinds of which the providers have too little for `members`."""
        free = self.free.free
        short = []
        for kind, amount in self.demand.provider_parts:
            slots = sum(max(0, free.item(row, kind)) // amount for row in self.providers[kind])
            if slots < members:
                short.append(kind)
        return tuple(short)

    def short_node_kinds(self, node: int, members: int) -> Kinds:
        """Return the kinds of which a node has too little for `members`."""
        return tuple(kind for kind, count in self._members_by_kind(node) if count < members)

    def is_needed(self, node: int, parts: list[Part], members: int) -> bool:
        """Return whether a node would certainly be short of `members` if a victim were spared.

        `parts` are the victim's `(kind, amount, supplier)`. False means only that this quick test cannot tell.
        """
        # With a timeline, `free` is a minimum over time, to which the victim may not have added.
        if node < 0 or node in self._timelines:
            return False
        held = {kind: amount for kind, amount, _ in parts}
        return any(
            self.free.free.item(node, kind) - held.get(kind, 0) < amount * members
            for kind, amount in self.demand.node_parts
        )

    def has_spare_slots(self, members: int, /) -> bool:
        """Return whether the members might still fit if some node took one less.

        Under a strict layout, a node can lose a slot without changing the count, so assume that they might.
        """
        is_strict = self.demand.spec.gang_layout in (GANG_STRICT_PACK, GANG_STRICT_SPREAD)
        return is_strict or self.members_on_nodes() > members

    def fits(self, members: int) -> bool:
        """Return whether the members fit, topology rules aside."""
        return self.members_on_nodes() >= members and not self.short_provider_kinds(members)

    def place(self, members: int, /) -> list[Placement] | None:
        """Place the members as the scheduler would."""
        # `release` does not keep the scores up to date.
        self.free.score = score_rows(self.free.free, self.free.weights)
        # The end time does not matter, because `free` already holds for the whole run.
        return place_gang(
            self._state, self.free, self.demand, members, min_members=members, end_ms=0
        )

    def release(self, victim: int, parts: list[Part], sign: int) -> None:
        """Free a victim's capacity (`sign` +1) or undo that (-1)."""
        node = self._state.allocations.get(victim, "node")
        for row in dict.fromkeys(supplier for _, _, supplier in parts):
            timeline = self._timelines.get(row)
            # A row without a timeline is updated in place, as a single point.
            points = timeline or [(0, self.free.free[row], self.free.device_free[row])]
            _release_on_row(self._state, victim, parts, row, points, sign)
            if timeline:
                self._take_minimum(row)
        if node >= 0 and self.nodes[node]:
            slots = max(0, min(count for _, count in self._members_by_kind(node)))
            self.domain_slots[self.domains[node]] += slots - self.slots[node]
            self.slots[node] = slots

    def _members_by_kind(self, node: int) -> list[tuple[int, int]]:
        """Return `(kind, members)` for each bound on a node's slots.

        GPUs appear twice: for their total, and for how that is divided among the devices.
        """
        demand = self.demand
        free = self.free.free
        counts = [(kind, free.item(node, kind) // amount) for kind, amount in demand.node_parts]
        if demand.gpu:
            models = self._state.fleet.model_mask(*demand.cards)[node]
            units, devices_per_member = split_gpu(demand.gpu)
            device_free = self.free.device_free[node][models].tolist()
            shares = sum(max(0, free_units) // units for free_units in device_free)
            counts.append((self._state.kinds.column(GPU), shares // devices_per_member))
        if demand.node_limits:  # No victim raises this bound, so any kind can stand for it.
            counts.append((demand.node_parts[0][0], demand.limit_by_node.get(node, 0)))
        return counts

    def _apply_commitments(self) -> None:
        """Set aside the capacity of reservations and planned starts on the usable rows."""
        state = self._state
        target = self._target
        committed_suppliers = dict.fromkeys(state.reservations.upcoming_suppliers())
        respected_ids: dict[int, None] = {}
        for request_id, plan in state.planned_starts.by_id.items():
            if request_id == target.option.request_id:
                continue
            if not plan.kind.yields_to_rank or target.respects(plan):
                respected_ids[request_id] = None
                # An earlier claim is already part of `free`, so it needs no timeline of its own.
                is_earlier_claim = plan.kind.is_claim and plan.event.start_ms <= target.start_ms
                if not is_earlier_claim:
                    committed_suppliers.update(dict.fromkeys(plan.amounts))
        for node_id in committed_suppliers:
            row = state.fleet.row(node_id)
            if row >= 0 and self._is_usable(row):
                self._add_timeline(row, self._respected_plans(node_id, respected_ids))

    def _respected_plans(self, node_id: str, respected_ids: dict[int, None]) -> list[PlannedStart]:
        """Return a supplier's plans that belong to these requests, and the claims of its waits."""
        state = self._state
        on_supplier = state.planned_starts.on_supplier(node_id)
        plans = [plan for plan in on_supplier if plan.event.request_id in respected_ids]
        wait_plans = [state.waits.holds[wait.owner_id] for wait in state.waits.on_supplier(node_id)]
        return plans + [plan for plan in wait_plans if not plan.kind.yields_to_rank]

    def _add_timeline(self, row: int, plans: list[PlannedStart]) -> None:
        """Project a row to the start of each reservation and plan before the run ends, if there is one."""
        state = self._state
        times = self._commitment_times(row, plans)
        if not times:
            return
        timeline = [(0, self.free.free[row].copy(), self.free.device_free[row].copy())]
        on_row = state.allocations.supplier_index.rows(row) if self._notified else []
        work.spend(200 + len(times) * (1 + len(plans)))
        profile = build_profile(state, row, np.unique(times), victims=True)
        for at_ms, free, device_free in zip(*profile, strict=True):
            for plan in plans:
                if plan.is_active(at_ms):
                    _subtract_plan(state, plan, row, free, device_free)
            timeline.append((at_ms, free, device_free))
        # The projections count notified candidates as ended, but a trial starts without victims. So take
        # their capacity back at the future points. `release` frees it again if they are chosen.
        for victim in on_row:
            if victim in self._notified:
                _release_on_row(
                    state, victim, freed_parts(state, victim), row, timeline[1:], sign=-1
                )
        self._timelines[row] = timeline
        self._take_minimum(row)

    def _commitment_times(self, row: int, plans: list[PlannedStart]) -> list[int]:
        """Return the times during the run at which to check a row's reservations and `plans`."""
        state = self._state
        target = self._target
        reservations = state.reservations.upcoming_on(state.fleet.ids[row])
        starts = [reservation.event.start_ms for reservation in reservations]
        starts += [plan.event.start_ms for plan in plans]
        if target.end_ms:
            starts = [start_ms for start_ms in starts if start_ms < target.end_ms]
        # A commitment that begins before the run is checked at the run's start.
        return [max(start_ms, target.start_ms) for start_ms in starts]

    def _take_minimum(self, row: int) -> None:
        """Set a row's free capacity to the minimum over its timeline."""
        _, free, device_free = zip(*self._timelines[row], strict=True)
        work.spend(2 * len(free))
        self.free.free[row] = np.min(free, axis=0)
        self.free.device_free[row] = np.min(device_free, axis=0)


def _release_on_row(
    state: State, victim: int, parts: list[Part], row: int, timeline: Timeline, sign: int
) -> None:
    """Free what a victim holds on one row at each point of a timeline (`sign` +1), or undo that (-1)."""
    get = state.allocations.get
    frees_gpus = any(kind == GPU_COLUMN for kind, _, _ in parts)
    devices = state.allocations.devices(victim) if frees_gpus and row == get(victim, "node") else ()
    for at_ms, free, device_free in timeline:
        if at_ms and 0 < get(victim, "ends_ms") <= at_ms:
            continue  # It would have ended by then anyway.
        for kind, amount, supplier in parts:
            if supplier == row:
                free[kind] += sign * amount
        for device in devices:
            device_free[device] += sign * get(victim, "device_amount")


def _subtract_plan(
    state: State, plan: PlannedStart, row: int, free: Column, devices: Column
) -> None:
    """Subtract what a plan uses on a row from its free `(kinds,)` and `(devices,)` arrays."""
    node_id = state.fleet.ids[row]
    for kind, amount in plan.amounts[node_id].items():
        free[state.kinds.column(kind)] -= amount
    for device, units in plan.devices.get(node_id, {}).items():
        devices[device] -= units


def _subtract_plans(state: State, plans: list[PlannedStart], capacity: FreeCapacity) -> None:
    """Subtract many plans at once. A crowd's claims share few suppliers, so they are totalled first."""
    totals: defaultdict[tuple[str, str], int] = defaultdict(int)
    for plan in work.counted(plans, 2):
        for node_id, amounts in plan.amounts.items():
            for kind, amount in amounts.items():
                totals[node_id, kind] += amount
            if node_id in plan.devices and (row := state.fleet.row(node_id)) >= 0:
                for device, units in plan.devices[node_id].items():
                    capacity.device_free[row, device] -= units
    for (node_id, kind), amount in work.counted(totals.items(), 2):
        if (row := state.fleet.row(node_id)) >= 0:
            capacity.free[row, state.kinds.column(kind)] -= amount


def _release_all(state: State, capacity: FreeCapacity, rows: Column) -> None:
    """Free the capacity of many allocation rows at once."""
    if not len(rows):
        return
    is_draw = column(state, "reservation_id")[rows] != 0
    for row in work.counted(rows[is_draw].tolist(), 15):
        parts = freed_parts(state, row)
        for supplier in dict.fromkeys(supplier for _, _, supplier in parts):
            now = [(0, capacity.free[supplier], capacity.device_free[supplier])]
            _release_on_row(state, row, parts, supplier, now, sign=+1)
    rows = rows[~is_draw]
    # A migration's replacement shares provider capacity with its original, so free only what it
    # holds alone. `charged_rows` then leaves it out of the bulk update.
    replacements = rows[column(state, "replaces")[rows] != 0]
    for row in work.counted(replacements.tolist(), 15):
        for kind, amount, supplier in state.supplied_parts(row):
            capacity.free[supplier, kind] += amount
    _, kinds, amounts, suppliers, _ = state.allocations.all_parts(state.charged_rows(rows))
    # These are indexes into the flattened, column-major matrix.
    cells = kinds.astype(np.int64) * len(capacity.free) + suppliers
    np.add.at(capacity.free.reshape(-1, order="F"), cells, amounts)
    add_device_units(state, rows, capacity.device_free)
