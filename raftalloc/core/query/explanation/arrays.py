"""Count the members of a new job array that would start at once, and say what stops the rest.

Members start one by one, each on its first option that fits. A query cannot grant them, so it places
each option's members as an elastic gang on a copy of the free capacity, and adds up their charges.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.model.records import Blocker
from raftalloc.core.model.rejections import NO_CAPACITY
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes, node_filters
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.own_cards import own_units, with_own_units
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.query.conditions import describe_usable_nodes
from raftalloc.core.quota import checks
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.backfill import planned_quota, planning
from raftalloc.core.scheduler.reservations.draws.sharing import plan_new_draws
from raftalloc.core.scheduler.reservations.draws.unreserved import split_request
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start
from raftalloc.core.state.root import State


def predict_array(state: State, queued: Queued) -> tuple[int, tuple[Blocker, ...]]:
    """Return how many members would start, and the blockers of the others."""
    trial = _Trial(state, queued, ())
    starts: dict[int, PlannedStart] = {}
    # The requests that members overtake get plans, which may move members past further requests.
    while trial.placements:
        events = planning.plan_starts_ahead(state, queued, trial.placements)
        plans = [each for each in events if isinstance(each, Promised)]
        if all(each.request_id in starts for each in plans):
            break
        starts |= {each.request_id: build_planned_start(each) for each in plans}
        trial = _Trial(state, queued, tuple(starts.values()))
    if trial.started == queued.count:
        return trial.started, ()
    return trial.started, tuple(dict.fromkeys(trial.find_blockers()))


class _Trial:
    """The members that would start beside the existing plans and `extra_starts`."""

    def __init__(
        self, state: State, queued: Queued, extra_starts: tuple[PlannedStart, ...]
    ) -> None:
        self._state = state
        self._queued = queued
        capacity, self._plans = feasibility.protect_plans(state, queued, extra_starts)
        self._capacity = with_own_units(capacity, own_units(state, queued.terms))
        self._charged: Counter[int] = Counter()
        self.placements: list[Placement] = []
        self.started = 0
        if state.shares_reservation(queued.agent_type):
            self._draw(extra_starts)
        for option, demand in feasibility.known_choices(state, queued):
            while self.started < queued.count and self._place(option, demand):
                pass  # A second round may start members with an imposed end.

    def _draw(self, extra_starts: tuple[PlannedStart, ...]) -> None:
        state = self._state
        queued = self._queued
        options = {number: each for number, each, _ in feasibility.request_options(state, queued)}
        for draw in plan_new_draws(
            state, queued, queued.count, is_last_resort=True, extra_starts=extra_starts
        ):
            self.started += draw.members
            _, rest = split_request(state, draw.plan.reserved.resources, options[draw.alternative])
            if rest:
                self._take(feasibility.compile_pending(state, rest), draw.plan.unreserved)

    def _place(self, option: Queued, demand: Demand) -> bool:
        """Place as many further members as fit on one option, and return whether any did."""
        gang = replace(
            option,
            count=self._queued.count - self.started,
            gang=True,
            terms=replace(option.terms, gang_min=1),
        )
        placed = feasibility.try_around(self._state, self._capacity, gang, demand, self._plans)
        if isinstance(placed, feasibility.Blocked):
            return False
        end_ms = placed[0].end_ms or feasibility.end_time_ms(self._state, option)
        allowed = bisect_left(
            range(1, len(placed) + 1),
            x=True,
            key=lambda members: self._exceeds_quota(self._charge(demand, members, end_ms)),
        )
        self._take(demand, placed[:allowed])
        self.started += allowed
        return allowed > 0

    def _take(self, demand: Demand, placements: list[Placement]) -> None:
        for placement in work.counted(placements):
            self._capacity.take(demand, placement)
        self._charged.update(demand.totals(len(placements)))
        self.placements += placements

    def _charge(self, demand: Demand, members: int, end_ms: int) -> checks.Charge:
        """Return the charge of further members together with the earlier ones."""
        parts = tuple((self._charged + Counter(demand.totals(members))).items())
        charge = feasibility.build_charge(
            self._state, self._queued, demand, self.started + members, end_ms
        )
        return replace(charge, parts=parts, is_total=True)

    def _exceeds_quota(self, charge: checks.Charge) -> bool:
        if any(checks.find_shortfalls(self._state, charge)):
            return True
        return bool(self._plans and planned_quota.find_conflict(self._state, charge, self._plans))

    def find_blockers(self) -> Iterator[Blocker]:
        state = self._state
        queued = self._queued
        end_ms = feasibility.end_time_ms(state, queued)
        for _, demand in feasibility.known_choices(state, queued):
            one_more = self._charge(demand, 1, end_ms)
            whole = self._charge(demand, queued.count - self.started, end_ms)
            broken = [
                (each.rule, each.row, each.column)
                for each in checks.find_shortfalls(state, one_more)
            ]
            for each in checks.find_shortfalls(state, whole):
                if (each.rule, each.row, each.column) in broken:
                    yield checks.to_blocker(state, each)
            cause = self._describe_shortage(demand)
            if cause or not broken:
                message = cause or "the others would delay a reservation or a pending request"
                yield Blocker(NO_CAPACITY, "count", "", queued.count, self.started, message=message)

    def _describe_shortage(self, demand: Demand) -> str:
        """Name what another member would lack, or return "" if one would fit."""
        state = self._state
        free = self._capacity.free
        short = [
            state.kinds.names[column]
            for column, amount in demand.provider_parts
            if free[ready_providers(state, demand, column), column].max(initial=0) < amount
        ]
        if short:
            return f"no provider has enough free {' or '.join(short)} for the others"
        if not demand.node_parts or feasible_nodes(state, self._capacity, demand).any():
            return ""
        eligible = eligible_nodes(state, demand)
        filters = dict(node_filters(state, self._capacity, demand))
        short = [
            kind
            for kind, _ in demand.resources
            if not filters.get(f"capacity.{kind}", eligible)[eligible].any()
        ]
        if not short and not filters.get("device", eligible)[eligible].any():
            short = [f"{' or '.join(demand.models)} GPUs".lstrip()]
        nodes = f"no node {describe_usable_nodes(state, demand)}".rstrip()
        lack = f"has enough free {' or '.join(short)} for" if short else "can take"
        return f"{nodes} {lack} the others"
