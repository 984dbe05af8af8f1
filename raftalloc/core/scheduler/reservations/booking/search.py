"""Plan a reservation: check its quota, and choose nodes that are free throughout its window.

`Planner.at` plans a given window. It uses the first of these that has room for all nodes:

1. Capacity that stays free throughout the window.
2. Also the capacity of allocations that the reservation may preempt.
3. Nodes that its elastic pool can add.
4. For a tentative reservation, also the capacity of work without an end, which may finish in time.

A tentative reservation that starts later can count on the quota of such work too.

`Planner.earliest` repeats that at the times when a window can begin to fit. Free capacity falls
only where another reservation starts. So the times fall into *runs* whose windows reach the same
reservations. Within a run a later start is never worse, and the run is bisected.

For example, a window lasts 1 hour and another reservation starts at 12:00. The starts 9:00, 10:00 and
11:00 form one run: their windows all end by then. A start at 11:30 begins the next run.

A command without a demand reserves whole nodes, and its `Demand` has no `parts`.

Two things besides booked reservations can be in the way: capacity that is kept for waiting work
(`PlansAhead`), and the occurrences that a recurring reservation has yet to book (`LaterOccurrences`).

Planning changes nothing. `decide.reservations` turns the result into events.
"""

from bisect import bisect_left
from collections import Counter
from copy import copy
from dataclasses import dataclass, replace
from functools import cache, partial

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import ALL_NODES, Reserve
from raftalloc.core.model.events import ReservationMoved
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import (
    matching_nodes,
    max_members_when_empty,
    members_when_empty,
)
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.packing import TemplatePacker
from raftalloc.core.placement.pools import (
    growth_left,
    members_per_template,
    prefers_dedicated,
    reserved_on_new_node,
    shared_rows,
)
from raftalloc.core.placement.reservations import (
    compile_reserved,
    cordoned_nodes,
    place_reservation,
    reserve_providers,
    returning_nodes,
    suits_whole,
    window_capacity,
)
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.placement.windows import improving_runs, possible_starts
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.capacity_waits.waits import Slot, expected_to_end
from raftalloc.core.scheduler.grants import check_agent_type
from raftalloc.core.scheduler.model_choices import model_choices, narrow, placed_models
from raftalloc.core.scheduler.rejections import (
    capacity_rejection,
    unsatisfiable_rejection,
)
from raftalloc.core.scheduler.reservations.booking.plans_ahead import PlansAhead
from raftalloc.core.scheduler.reservations.booking.quota import check_window_quota
from raftalloc.core.scheduler.reservations.booking.series import LaterOccurrences
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.reservations.bookings import FOREVER_MS, BookingColumns, join_bookings
from raftalloc.core.state.reservations.table import RESERVATIONS_MAX, Reservation
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Plan:
    """A reservation that can be booked. It has one slot per node."""

    start_ms: int
    end_ms: int
    slots: list[Slot]
    occupied: tuple[list[int], ...] = ()
    """For each slot of a tentative plan, the fleet rows on which work without an end is in its way."""
    moves: tuple[ReservationMoved, ...] = ()
    """The reservations that must first move out of its way."""
    awaits_quota: bool = False
    """Whether it fits its quota only once work without an end has finished."""


class Planner:
    """Plans one `Reserve` command. The state must not change during use.

    The reservation may preempt the allocation rows `evictable`. `owner_id` is its own ID or that of
    its template, which ranks it among the series and waits of equal priority.
    """

    def __init__(
        self,
        state: State,
        command: Reserve,
        demand: Demand,
        evictable: Column,
        tenant: str,
        owner_id: int,
    ) -> None:
        self._tenant = tenant
        self._state = state
        self._command = command
        self._demand = demand
        self.evictable = evictable
        self._owner_id = owner_id
        self._outside_quota = evictable
        self._assumed: BookingColumns | None = None
        self._plans_ahead = PlansAhead(state, command, owner_id)
        self._plans_by_priority = {command.priority: self._plans_ahead}
        self._series = LaterOccurrences(state, command, owner_id)
        self._eligible = eligible_nodes(state, demand) | returning_nodes(state, demand)
        self._node_count = command.nodes
        if command.nodes == ALL_NODES:
            # With this rule, "all nodes" includes the cordoned ones.
            if state.rules.cordoned_bookings:
                self._eligible = self._eligible | cordoned_nodes(state, demand)
            # At least 1, so that a fleet without suitable nodes gives a rejection, not an empty plan.
            self._node_count = max(self._count_suited(self._eligible), 1)

    def assuming(self, bookings: BookingColumns) -> Planner:
        """Return a planner that counts these bookings against capacity. Negative ones free it."""
        planner = copy(self)
        planner._assumed = bookings
        return planner

    def at_most(self, priority: int) -> Planner:
        """Return a planner that also leaves room for the waiting work above a lower priority."""
        priority = min(priority, self._command.priority)
        if priority not in self._plans_by_priority:
            lower = replace(self._command, priority=priority)
            self._plans_by_priority[priority] = PlansAhead(self._state, lower, self._owner_id)
        planner = copy(self)
        planner._plans_ahead = self._plans_by_priority[priority]
        return planner

    def without_preemption(self) -> Planner:
        planner = copy(self)
        planner.evictable = planner._outside_quota = self.evictable[:0]
        return planner

    def end_ms(self, start_ms: int) -> int:
        """Return the end of a window that has the requested duration."""
        duration_ms = self._command.duration_ms
        return start_ms + duration_ms if duration_ms else FOREVER_MS

    def at(self, start_ms: int, end_ms: int = 0, *, may_grow: bool = True) -> Plan | Rejection:
        """Plan the window from `start_ms`, which by default has the requested duration.

        `may_grow` allows nodes that the elastic pool has yet to add.
        """
        state = self._state
        plan = self._plan_any_model(start_ms, end_ms, may_grow=may_grow)
        if isinstance(plan, Plan) or plan.code != rejections.QUOTA_EXCEEDED:
            return plan
        if not (
            state.rules.tentative_quota and self._command.tentative and start_ms > state.now_ms
        ):
            return plan
        tentative = copy(self)
        endless = expected_to_end(state, FOREVER_MS, state.now_ms)
        tentative._outside_quota = np.union1d(self.evictable, endless)
        plan = tentative._plan_any_model(start_ms, end_ms, may_grow=may_grow)
        return replace(plan, awaits_quota=True) if isinstance(plan, Plan) else plan

    def _plan_any_model(self, start_ms: int, end_ms: int, *, may_grow: bool) -> Plan | Rejection:
        plan = self._plan(start_ms, end_ms, may_grow=may_grow)
        if isinstance(plan, Rejection) and plan.code == rejections.QUOTA_EXCEEDED:
            # The best cards may be of a model whose quota is used up.
            others = (each._plan(start_ms, end_ms, may_grow=may_grow) for each in self._by_model)
            return next((other for other in others if isinstance(other, Plan)), plan)
        return plan

    @property
    def _by_model(self) -> list[Planner]:
        """A planner for each choice of GPU models."""
        command = self._command
        if command.nodes == ALL_NODES or (command.demand and not self._demand.gpu):
            return []
        choices = model_choices(self._state, command.agent_type, command.gpu_models, may_mix=False)
        planners = []
        for models in choices:
            planner = copy(self)
            planner._command = replace(command, gpu_models=models)
            planner._demand = replace(self._demand, models=models)
            planners.append(planner)
        return planners

    def _plan(self, start_ms: int, end_ms: int, *, may_grow: bool) -> Plan | Rejection:
        state = self._state
        command = self._command
        end_ms = end_ms or self.end_ms(start_ms)
        rejection = (
            check_reservation_limit(state, self._node_count)
            or check_agent_type(state, command.agent_type)
            or self.check_quota(
                [state.kinds.with_sums(command.demand)] * self._node_count, start_ms, end_ms
            )
        )
        if rejection is not None:
            return rejection
        slots = self._place(start_ms, end_ms, may_grow=may_grow)
        occupied: tuple[list[int], ...] = ()
        if len(slots) < self._node_count and command.tentative:
            # With an unlimited horizon, this selects the allocations that have no end.
            ended = expected_to_end(state, FOREVER_MS, state.now_ms)
            if tentative_slots := self.place_after(start_ms, end_ms, ended):
                slots = tentative_slots
                occupied = self._occupied_rows(tentative_slots, start_ms, end_ms)
        if len(slots) < self._node_count:
            return self.check_satisfiable() or self._shortage(len(slots))
        # The size of whole nodes, and the models of the cards, are known only now.
        if not command.demand or state.kinds.models:
            demands = [state.kinds.with_sums(resources) for resources, _ in slots]
            demands.append(self.model_amounts(slots))
            rejection = self.check_quota(demands, start_ms, end_ms)
        return rejection or Plan(start_ms, end_ms, slots, occupied)

    def earliest(self, from_ms: int) -> Plan | Rejection:
        """Plan the first window that fits, or return the rejection of the one at `from_ms`.

        It relies on an elastic pool's growth only once a node has had time to start.
        """
        on_existing = self._best_sweep(from_ms, may_grow=False)
        if not self._addable_nodes():
            return on_existing
        startup_ms = self._state.pools.by_name[self._command.pool].startup_ms
        grown = self._best_sweep(max(from_ms, self._state.now_ms + startup_ms), may_grow=True)
        plans = [result for result in (on_existing, grown) if isinstance(result, Plan)]
        return min(plans, key=lambda plan: plan.start_ms) if plans else grown

    def _best_sweep(self, from_ms: int, *, may_grow: bool) -> Plan | Rejection:
        """Return the earliest plan of several sweeps, or else the rejection at `from_ms`.

        A sweep does not try the times at which a request's plan or a series' later occurrence ends,
        so another one begins at each of those.
        """
        best = self._sweep(from_ms, may_grow=may_grow)
        best_ms = best.start_ms if isinstance(best, Plan) else FOREVER_MS
        for end_ms in sorted(self._plans_ahead.ends_ms() + self._series.ends_ms(from_ms)):
            if from_ms < end_ms < best_ms:
                result = self._sweep(end_ms, may_grow=may_grow)
                if isinstance(result, Plan) and (
                    isinstance(best, Rejection) or result.start_ms < best_ms
                ):
                    best = result
                    best_ms = result.start_ms
        return best

    def _sweep(self, from_ms: int, *, may_grow: bool) -> Plan | Rejection:
        """Bisect each run from `from_ms` on for the first plan, or return the rejection at `from_ms`."""
        state = self._state
        command = self._command
        attempt = cache(partial(self.at, may_grow=may_grow))
        first = attempt(from_ms)
        if isinstance(first, Plan):
            return first
        # Whole nodes that are too large for the quota now may be replaced by smaller ones later.
        # Likewise, cards of a forbidden model may be replaced by others.
        may_change = not command.demand or self._by_model
        may_shrink = may_change and first.code == rejections.QUOTA_EXCEEDED
        if not (may_shrink or rejections.may_fit_later(first)):
            return first

        def fits(start_ms: int) -> bool:
            return isinstance(attempt(start_ms), Plan)

        # The existing fleet must supply only the nodes that the pool cannot add.
        new_nodes = self._addable_nodes() if may_grow else 0
        nodes = max(self._node_count - new_nodes, 0)
        window = from_ms, command.duration_ms
        starts = possible_starts(
            state, command.agent_type, self._demand, nodes, window, self.evictable, self._eligible
        )
        for run in improving_runs(state, starts, command.duration_ms):
            # Within a run, `fits` changes at most once, from false to true.
            if fits(run[0]):
                return attempt(run[0])
            if fits(run[-1]):
                return attempt(run[bisect_left(run, x=True, key=fits)])
        return first

    def check_satisfiable(self) -> Rejection | None:
        """Return a rejection if the reservation would not fit an idle fleet."""
        state = self._state
        demand = self._demand
        if demand.parts and max_members_when_empty(state, demand) < 1:
            return unsatisfiable_rejection(state, demand, members=1)
        if demand.parts and self._node_count == 1:
            return None
        # Whole nodes, or several nodes: count the distinct nodes that could serve.
        pool = state.pools.by_name.get(demand.spec.pool)
        if pool is not None and pool.dedicated_to and pool.name not in demand.admitted:
            return Rejection(rejections.POOL_DEDICATED, "pool", pool.name)
        possible = self._count_suited(matching_nodes(state, demand)) + self._addable_nodes()
        if demand.parts:
            possible = min(possible, max_members_when_empty(state, demand))
        numbers = (("members", self._node_count), ("members_possible", possible))
        if possible < self._node_count:
            return Rejection(rejections.UNSATISFIABLE, "nodes", "", numbers)
        return None

    def check_quota_limits(self) -> Rejection | None:
        """Return a rejection if the reservation exceeds a limit even without other usage."""
        choices = [
            narrow(self._state, self._demand, each._demand.models) for each in self._by_model
        ]
        failures = [self._check_limits(demand) for demand in choices or [self._demand]]
        return failures[0] if all(failures) else None

    def _check_limits(self, demand: Demand) -> Rejection | None:
        parts = tuple(
            (kind, min(amount * self._node_count, NO_LIMIT)) for kind, amount in demand.parts
        )
        charge = checks.Charge(
            self._command.agent_type,
            self._command.agent_id,
            parts,
            members=1,
            until_ms=0,
            tenant=self._tenant,
        )
        shortfall = checks.find_permanent_shortfall(self._state, charge)
        # Allocation counts limit only its draws, and budgets are checked when a window is booked.
        if shortfall is None or shortfall.rule in (*checks.COUNT_RULES, *checks.BUDGET_RULES):
            return None
        return checks.to_rejection(self._state, shortfall)

    def blame_backlog(self, rejection: Rejection, start_ms: int, end_ms: int) -> Rejection:
        """Say so if a window would fit but for the waiting requests of a higher priority."""
        if rejection.code != rejections.NO_CAPACITY or not self._plans_ahead.has_backlog:
            return rejection
        alone = copy(self)
        alone._plans_ahead = PlansAhead(
            self._state, self._command, self._owner_id, with_backlog=False
        )
        would_fit = isinstance(alone.at(start_ms, end_ms), Plan)
        return Rejection(rejections.NO_CAPACITY, "start_ms", "") if would_fit else rejection

    def _shortage(self, placed: int) -> Rejection:
        """Build the rejection for a window in which only `placed` of the nodes have room."""
        if self._node_count == 1 and self._demand.parts:
            return capacity_rejection(self._state, self._demand, members=1)
        numbers = (("members", self._node_count), ("nodes_able", placed))
        return Rejection(rejections.NO_CAPACITY, "nodes", "", numbers)

    def check_quota(self, demands: list[Vector], start_ms: int, end_ms: int) -> Rejection | None:
        """Check the sum of the slots' resources against the quota, and against what plans keep of it."""
        totals = Counter[str]()
        for resources in work.counted(demands, 2):
            totals.update(dict(resources))
        node_amounts, provider_amounts = self._state.split_demand(tuple(totals.items()))
        parts = (*node_amounts.items(), *provider_amounts.items())
        rejection = check_window_quota(
            self._state,
            self._command,
            self._tenant,
            parts,
            (start_ms, end_ms),
            self._outside_quota,
            self._series.during(start_ms, end_ms),
        )
        return rejection or self._plans_ahead.check_quota(parts, start_ms, end_ms)

    def model_amounts(self, slots: list[Slot]) -> Vector:
        """Return what slots count against model kinds. A node yet to be added has its template's cards."""
        state = self._state
        amounts = placed_models(state, (placement for _, placement in slots))
        if pool := state.pools.by_name.get(self._command.pool):
            awaited = sum(dict(each).get(GPU, 0) for each, at in slots if at.node < 0)
            amounts.update(dict.fromkeys(state.kinds.model_columns(*pool.devices), awaited))
        return state.kinds.vector(amounts)

    def _count_suited(self, mask: Mask) -> int:
        """Count the nodes in `mask` that are large enough."""
        state = self._state
        rows = np.flatnonzero(mask)
        if not self._demand.parts:
            return int(suits_whole(state, self._demand)[rows].sum())
        return int(np.count_nonzero(members_when_empty(state, self._demand, rows)))

    # Placement

    def _place(self, start_ms: int, end_ms: int, *, may_grow: bool) -> list[Slot]:
        """Use free capacity if it suffices, then preemptible work, then an elastic pool's growth.

        Preemption and growth are not combined. The result has too few slots if neither suffices.
        """
        capacity = self.capacity(start_ms, end_ms)
        slots = self._place_on(capacity)
        if len(slots) < self._node_count and len(self.evictable):
            displacing = self._place_on(self.capacity(start_ms, end_ms, self.evictable))
            if len(displacing) == self._node_count:
                return displacing
        if len(slots) < self._node_count and may_grow and self._addable_nodes():
            slots += self._await_nodes(capacity, self._node_count - len(slots), start_ms, end_ms)
        return slots

    def place_after(self, start_ms: int, end_ms: int, ended: Column) -> list[Slot]:
        """Place all nodes or none, supposing that these allocation rows have ended."""
        slots = self._place_on(self.capacity(start_ms, end_ms, np.union1d(ended, self.evictable)))
        return slots if len(slots) == self._node_count else []

    def place_apart(self, capacity: FreeCapacity, count: int, taken: list[int]) -> list[Slot]:
        """Place up to `count` slots on other nodes than the fleet rows `taken`."""
        planner = copy(self)
        planner._node_count = count
        planner._eligible = self._eligible.copy()
        planner._eligible[[row for row in taken if row >= 0]] = False
        return planner._place_on(capacity)

    def _occupied_rows(
        self, slots: list[Slot], start_ms: int, end_ms: int
    ) -> tuple[list[int], ...]:
        """Return, for each slot, the fleet rows that lack room unless work without an end finishes."""
        capacity = self.capacity(start_ms, end_ms, self.evictable)
        occupied = []
        for resources, placement in work.counted(slots, 10):
            short = []
            for column, amount in self._state.kinds.columns(resources).items():
                row = placement.suppliers[column]
                capacity.free[row, column] -= amount
                if capacity.free[row, column] < 0:
                    short.append(row)
            if any(
                capacity.device_free[placement.node, device] < units
                for device, units in placement.devices
            ):
                short.append(placement.node)
            # Each row will be reported as a risk, and a reservation remembers only its latest. Sort
            # the node after the providers, so that it is the one remembered.
            occupied.append(sorted(dict.fromkeys(short), key=self._state.fleet.is_node.item))
        return tuple(occupied)

    def capacity(self, start_ms: int, end_ms: int, ended: Column | None = None) -> FreeCapacity:
        """Return the capacity free throughout a window, if the allocation rows `ended` are gone."""
        expected = self._series.during(start_ms, end_ms)
        if self._assumed is not None:
            expected = self._assumed if expected is None else join_bookings(expected, self._assumed)
        window = partial(window_capacity, self._state, start_ms, end_ms, expected=expected)
        capacity = window(ended=ended)
        victims = self._plans_ahead.victims(start_ms, end_ms)
        if not victims:
            return self._plans_ahead.subtract_from(capacity, start_ms, end_ms)
        # Either the victims stay or their preemptors start, but never both. Take what is free in
        # each case, and keep the lesser.
        gone = np.unique(victims) if ended is None else np.union1d(victims, ended)
        after_preemption = window(ended=gone)
        self._plans_ahead.subtract_from(after_preemption, start_ms, end_ms)
        np.minimum(capacity.free, after_preemption.free, out=capacity.free)
        np.minimum(capacity.device_free, after_preemption.device_free, out=capacity.device_free)
        return capacity

    def _place_on(self, capacity: FreeCapacity) -> list[Slot]:
        """Place as many slots as fit, each on its own node.

        Slots with a demand are subtracted from `capacity`. Whole nodes are not.
        """
        if not self._demand.parts:
            return self._whole_nodes(capacity)
        slots: list[Slot] = []
        taken: list[int] = []
        while len(slots) < self._node_count:
            placement = place_reservation(
                self._state, capacity, self._demand, taken, self._eligible
            )
            if placement is None:
                break
            capacity.take(self._demand, placement)
            slots.append((self._command.demand, placement))
            taken.append(placement.node)
        return slots

    def _whole_nodes(self, capacity: FreeCapacity) -> list[Slot]:
        """Choose the smallest nodes that are entirely free, preferring dedicated and then fixed ones."""
        state = self._state
        fleet = self._state.fleet
        sizes = fleet.matrix.capacity
        is_free = (capacity.free == sizes).all(axis=1) & suits_whole(state, self._demand)
        rows = np.flatnonzero(is_free & self._eligible)
        # Reserving an elastic node would keep the autoscaler from removing it.
        is_avoided = fleet.is_elastic[rows] & state.rules.fixed_nodes_first
        is_shared = shared_rows(state)[rows] & prefers_dedicated(state, self._demand)
        # The last key sorts first. The score of an entirely free node is a measure of its size.
        order = np.lexsort((fleet.serial[rows], capacity.score[rows], is_avoided, is_shared))
        rows = rows[order][: self._node_count]
        slots: list[Slot] = []
        for row in work.counted(rows.tolist(), 10):
            node = fleet.registered[row]
            assert node is not None, "an eligible row is not registered"
            suppliers = dict.fromkeys(state.kinds.columns(node.capacity), row)
            devices = tuple((number, DEVICE_UNITS) for number in range(len(node.devices)))
            slots.append((node.capacity, Placement(row, suppliers, devices)))
        return slots

    # Elastic pools. Only a reservation that names one relies on its growth.

    def _template_demand(self) -> Demand | None:
        """Return the demand for one new node of the requested pool, if one could serve it."""
        state = self._state
        command = self._command
        pool = state.pools.by_name.get(command.pool)
        # `capacity` is the size of the nodes that the pool orders. A fixed pool has none.
        if pool is None or not pool.capacity or command.nodes == ALL_NODES:
            return None
        # For whole nodes, reserve the size that the next machine is expected to have.
        resources = command.demand or state.pools.as_registered(pool).capacity
        demand = compile_reserved(state, command, resources)
        assert isinstance(demand, Demand), "a node template has an unknown resource kind"
        return demand if members_per_template(state, pool, demand) else None

    def _addable_nodes(self) -> int:
        """Return how many nodes the requested pool can still add, or 0 if they would not serve."""
        if self._template_demand() is None:
            return 0
        return growth_left(self._state, self._state.pools.by_name[self._command.pool])

    def _await_nodes(
        self, capacity: FreeCapacity, count: int, start_ms: int, end_ms: int
    ) -> list[Slot]:
        """Return up to `count` slots with providers but no node, which the pool must add later.

        Overlapping reservations that already wait for the pool's nodes are served first. The
        providers' amounts are subtracted from `capacity`.
        """
        state = self._state
        demand = self._template_demand()
        assert demand is not None, "the pool cannot grow"
        pool = state.pools.as_registered(state.pools.by_name[self._command.pool])
        # `packer.add` puts slots on imaginary new nodes, one each (`apart`), and returns how many fit.
        packer = TemplatePacker(state, pool, growth_left(state, pool))
        for reservation, rival_demand, members in missing_nodes(state):
            overlaps = reservation.event.start_ms < end_ms and start_ms < reservation.until_ms
            is_rival = overlaps and reservation.event.pool == pool.name
            if is_rival and packer.add(rival_demand, members, apart=True) < members:
                return []  # Earlier reservations already need more than the pool can add.
        slots: list[Slot] = []
        for _ in range(packer.add(demand, count, apart=True)):
            suppliers = reserve_providers(state, capacity, demand)
            if suppliers is None:
                break
            for column, amount in demand.provider_parts:
                capacity.free[suppliers[column], column] -= amount
            # A node of -1 is one that the pool has yet to add.
            slots.append((demand.resources, Placement(-1, suppliers, ())))
        return slots


def check_reservation_limit(state: State, added: int) -> Rejection | None:
    """Return a rejection if this many more reservations would exceed `RESERVATIONS_MAX`."""
    if len(state.reservations.by_id) + added <= RESERVATIONS_MAX:
        return None
    limit = (("limit", RESERVATIONS_MAX),)
    return Rejection(rejections.LIMIT_REACHED, "workflow_id", "reservations", limit)


def missing_nodes(state: State) -> list[tuple[Reservation, Demand, int]]:
    """Return `(first reservation, demand, count)` for each group's nodes that are not placed."""
    unplaced: dict[tuple[int, Vector], list[Reservation]] = {}
    for reservation_id in work.counted(sorted(state.reservations.at_risk), 5):
        reservation = state.reservations.by_id[reservation_id]
        resources = reserved_on_new_node(state, reservation.event)
        if resources and not reservation.event.node_id:
            unplaced.setdefault((reservation.group_id, resources), []).append(reservation)
    missing = []
    for (_, resources), group in unplaced.items():
        demand = compile_reserved(state, group[0].event, resources)
        assert isinstance(demand, Demand), "a reservation has an unknown resource kind"
        missing.append((group[0], demand, len(group)))
    return missing
