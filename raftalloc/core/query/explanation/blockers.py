"""Find the minimal blocker sets of a request and the smallest change that unblocks it.

A request needs every quota on its path, a provider for each cluster-wide kind, and a node that
passes all filters. Each failing quota or provider is therefore a blocker set by itself. For nodes,
the set is the fewest filters that together exclude every node: a minimum hitting set, solved
exactly because filters are few.

The suggested change clears every set. It raises each quota by its shortfall and fixes one node,
chosen by fewest failing filters, readiness, smallest relative shortfall, then registration order.
`releases` replaces that fix where it would fall short: for a gang, or next to a reservation.
`rivals` adds the pending requests that would take it.

With alternatives, blocker sets are reported for each option and the change for the easiest one.
"""

from dataclasses import replace
from itertools import combinations
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.events.codes import HOUR_MS
from raftalloc.core.model.quantities import GPU, NODE
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.records import (
    ADD,
    ATTRIBUTE,
    FEWER,
    FITS_NOW,
    FLEET_CHANGES,
    FREE,
    GROW,
    RAISE_BUDGET,
    RAISE_QUOTA,
    READY,
    SHORTER,
    UNTHROTTLE,
    Blocker,
    BlockerSets,
    Change,
)
from raftalloc.core.model.rejections import NUMBER_MAX
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import INFEASIBLE, device_shortfall
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.pools import ready_providers, usable_providers
from raftalloc.core.placement.roles import place_roles
from raftalloc.core.placement.topology import lacks_affinity_target, unknown_attributes
from raftalloc.core.query.conditions import describe_conditions
from raftalloc.core.query.explanation import explain
from raftalloc.core.query.explanation.releases import ReleaseSearch
from raftalloc.core.query.withheld_cards import split_release
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.feasibility import (
    compile_request,
    end_time_ms,
    request_options,
)
from raftalloc.core.scheduler.model_choices import split_by_model
from raftalloc.core.scheduler.rejections import find_throttled_node
from raftalloc.core.scheduler.reservations.imposed_end import shortest_run
from raftalloc.core.state.fleet.node_load import resume_level
from raftalloc.core.state.root import State

MEMBERS_TRIED_MAX: Final = 1_000
"""The largest gang for which the number of members that fit is computed."""
SHORTFALL_MAX: Final = 1 << 42
"""Cap on shortfalls, so that multiplying by a million fits in int64."""
_MINUTE_MS: Final = 60_000
ADVICE_MARGIN_MS: Final = _MINUTE_MS
"""The time that a user has to follow an advised duration."""
_MILLION: Final = 1_000_000

Filters = list[tuple[str, Mask]]


def find_blocker_sets(
    state: State,
    queued: Queued,
    allowed_nodes: Mask | None = None,
    *,
    without_changes: bool = False,
) -> BlockerSets:
    """Return a request's blocker sets and suggested changes.

    The result is empty if it can start now, draws from a reservation or scheduling is paused.
    `allowed_nodes` is the `(rows,)` mask of migration targets.
    """
    if state.recovery.paused_index:
        return BlockerSets((), ())
    if not queued.terms.has_options or queued.reservation_id or allowed_nodes is not None:
        return _analyze_option(state, queued, allowed_nodes, without_changes)
    analyses = []
    for number, option, demand in request_options(state, queued):
        analysis = (
            _analyze_option(state, option, None, without_changes)
            if isinstance(demand, Demand)
            else _unknown_kind_blockers(option, demand)
        )
        analyses.append(_tag_with_alternative(analysis, number))
    found = _any_of(analyses)
    return BlockerSets(found.sets, ()) if without_changes else found


def _any_of(analyses: list[BlockerSets]) -> BlockerSets:
    """Combine the analyses of several ways to start: all their blockers, and the easiest change."""
    if not all(analysis.sets for analysis in analyses):
        return BlockerSets((), ())
    sets = tuple(dict.fromkeys(blockers for analysis in analyses for blockers in analysis.sets))
    fixable = [analysis.changes for analysis in analyses if analysis.changes]
    return BlockerSets(sets, min(fixable, key=_effort, default=()))


def _tag_with_alternative(analysis: BlockerSets, number: int) -> BlockerSets:
    return BlockerSets(
        tuple(
            tuple(replace(each, alternative=number) for each in blockers)
            for blockers in analysis.sets
        ),
        tuple(replace(each, alternative=number) for each in analysis.changes),
    )


def _effort(changes: tuple[Change, ...]) -> tuple[bool, int]:
    """Return a sort key that prefers no new hardware, then fewer changes."""
    return any(each.what in (ADD, GROW) for each in changes), len(changes)


def _unknown_kind_blockers(queued: Queued, kind: str) -> BlockerSets:
    """Report a resource kind that has never been registered."""
    demands = queued.demand, *(role.demand for role in queued.terms.roles)
    amount = max(dict(demand).get(kind, 0) for demand in demands)
    blocker = Blocker(rejections.UNKNOWN_KIND, kind, kind, amount, 0)
    if queued.terms.roles:  # No single new node is known to suit every member.
        return BlockerSets(((blocker,),), ())
    conditions = describe_conditions(queued.terms.pool, queued.constraints)
    changes = (
        Change(ADD, "", *each, models=queued.gpu_models * (each[0] == GPU), conditions=conditions)
        for each in queued.demand
    )
    return BlockerSets(((blocker,),), tuple(changes))


def _analyze_option(
    state: State, queued: Queued, allowed_nodes: Mask | None, without_changes: bool
) -> BlockerSets:
    demand = compile_request(state, queued)
    if queued.reservation_id or not isinstance(demand, Demand):
        return BlockerSets((), ())
    if (
        state.reservations.shared
        and allowed_nodes is None
        and explain.explain_queued(state, queued).reservation_id
    ):
        return BlockerSets((), ())
    choices = split_by_model(state, queued, demand) if allowed_nodes is None else []
    return _any_of(
        [
            _analyze_choice(state, queued, choice, allowed_nodes, without_changes)
            for _, choice in choices or [(queued, demand)]
        ]
    )


def _with_conditions(state: State, demand: Demand, change: Change) -> Change:
    """Add what a new node or provider must be like, and the GPUs that count."""
    if change.what == ADD:
        is_node_kind = state.kinds.scope(change.kind) == NODE
        constraints = demand.constraints if is_node_kind or demand.spec.constrains_providers else ()
        change = replace(change, conditions=describe_conditions(demand.spec.pool, constraints))
    if change.kind != GPU or change.what not in (ADD, FREE):
        return change
    if change.what == ADD:
        card_mib = min(demand.spec.card_range, default=0)
        return replace(change, models=demand.models, card_mib=card_mib)
    row = state.fleet.row(change.subject)
    accepted = state.fleet.installed_mask(*demand.requested_cards)[row]
    if (accepted == state.fleet.installed_mask(())[row]).all():
        return change
    sizes = describe_conditions("", demand.size_constraints)
    return replace(change, models=demand.models, conditions=sizes)


def _analyze_choice(
    state: State, queued: Queued, demand: Demand, allowed_nodes: Mask | None, without_changes: bool
) -> BlockerSets:
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    sets: list[tuple[Blocker, ...]] = []
    changes: list[Change] = []
    for blocker, change in _quota_blockers(state, queued, demand, members, allowed_nodes):
        sets.append((blocker,))
        changes.append(change)
    if demand.roles:
        return _analyze_roles(state, queued, demand, [] if without_changes else changes)
    providers = provider_shortages(state, demand)
    sets += [(provider_blocker(state, demand, *each),) for each in providers]
    changes += provider_changes(state, demand, providers)
    capacity = FreeCapacity(state)
    filters = [
        (name, passes.copy())
        for name, passes in explain.filter_masks(state, capacity, demand, allowed_nodes)
    ]
    nodes = np.flatnonzero(state.fleet.is_node)
    if demand.node_parts and not _any_passes(filters, nodes):
        sets.append(_min_hitting_set(state, demand, filters, nodes))
        if not without_changes:
            changes += _smallest_node_change(state, demand, capacity, filters, nodes)
    elif demand.node_parts or not providers:
        # Leave out providers if already reported above. Otherwise they also bound the gang size.
        rest = replace(demand, provider_parts=()) if providers else demand
        found = _size_and_duration_blockers(
            state, shortest_run(state, queued), rest, members, allowed_nodes
        )
        is_throttled = find_throttled_node(state, rest, members, allowed_nodes) >= 0
        throttled = (Blocker(rejections.NODE_THROTTLED, "", "", 1, 0),) if is_throttled else ()
        sets += [each + throttled for each, _ in found]
        changes += [change for _, change in found]
    if not sets and state.queue.requests:
        explanation = explain.explain_queued(state, queued, allowed_nodes=allowed_nodes)
        if explanation.verdict != FITS_NOW:  # A planned start needs the resources.
            named = tuple(
                each
                for each in explanation.blockers
                if each.code in (explain.PROMISED, explain.AWAITED)
            )
            sets.append(named or (Blocker(explain.PROMISED, "", "", 1, 0),))
    needs_a_member = any(each.what == FEWER and each.amount >= members for each in changes)
    if without_changes or needs_a_member or _is_unfixable(state, demand):
        changes = []
    elif allowed_nodes is None and any(each.what in FLEET_CHANGES for each in changes):
        changes = _cover_whole_run(state, queued, demand, members, changes)
    return BlockerSets(
        tuple(sets), tuple(_with_conditions(state, demand, each) for each in changes)
    )


def _cover_whole_run(
    state: State, queued: Queued, demand: Demand, members: int, changes: list[Change]
) -> list[Change]:
    """Extend changes that make room for one member now to all members and the whole duration."""
    suppliers = [each.subject for each in changes if each.what in FLEET_CHANGES]
    for column, _ in demand.provider_parts:
        suppliers += [state.fleet.ids[row] for row in usable_providers(state, demand, column)]
    is_reserved = bool(state.reservations.by_id) and any(
        not each or any(state.reservations.on_supplier(each)) for each in suppliers
    )
    if members == 1 and not is_reserved:
        return changes
    search = ReleaseSearch(state, demand, end_time_ms(state, shortest_run(state, queued)))
    kept = [each for each in changes if each.what in (RAISE_QUOTA, RAISE_BUDGET, ATTRIBUTE)]
    if members <= MEMBERS_TRIED_MAX and (releases := search.find_releases(members)):
        return kept + releases
    if is_reserved:
        changes = kept + search.find_additions()
    changes = [each for each in changes if each.what != FEWER]
    return changes + [_fewer(queued, members - 1)] * (members > 1)


def _fewer(queued: Queued, members: int) -> Change:
    return Change(FEWER, "gang_min" if queued.terms.gang_min else "", "", members)


def _analyze_roles(
    state: State, queued: Queued, demand: Demand, quota_changes: list[Change]
) -> BlockerSets:
    """Suggest only quota changes: capacity that is added for one role may not start the gang."""
    sets = tuple((each,) for each in explain.explain_queued(state, queued).blockers)
    fits = place_roles(state, FreeCapacity(state), demand, end_time_ms(state, queued))
    return BlockerSets(sets, tuple(quota_changes) if fits else ())


def _is_unfixable(state: State, demand: Demand) -> bool:
    """No fleet change helps if the named pool is closed or the affinity target is missing."""
    pool = state.pools.by_name.get(demand.spec.pool)
    if pool and pool.dedicated_to and pool.name not in demand.admitted:
        return True
    return bool(demand.node_parts) and lacks_affinity_target(state, demand)


# Quotas


def _quota_blockers(
    state: State, queued: Queued, demand: Demand, members: int, allowed_nodes: Mask | None
) -> list[tuple[Blocker, Change]]:
    """Return a blocker and a remedy for each violated quota rule, from the leaf up."""
    found = []
    for shortfall in explain.quota_shortfalls(state, queued, demand, members, allowed_nodes):
        blocker = checks.to_blocker(state, shortfall)
        missing = min(shortfall.requested - shortfall.free, NUMBER_MAX)
        action = RAISE_BUDGET if shortfall.rule in checks.BUDGET_RULES else RAISE_QUOTA
        change = Change(action, blocker.subject, blocker.kind, missing, rule=shortfall.rule)
        found.append((blocker, change))
    return found


# Nodes


def _any_passes(filters: Filters, nodes: np.ndarray[tuple[int], np.dtype[np.int64]]) -> bool:
    passing = np.ones(len(nodes), bool)
    for _, passes in filters:
        passing &= passes[nodes]
    return bool(passing.any())


def _min_hitting_set(
    state: State,
    demand: Demand,
    filters: Filters,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
) -> tuple[Blocker, ...]:
    """Return the fewest filters that exclude every node, preferring earlier filters."""
    if not len(nodes):
        return (Blocker(explain.NODE_STATE, "", "", 1, 0),)
    patterns = np.zeros(len(nodes), np.int64)
    for bit, (_, passes) in enumerate(filters):
        patterns |= (~passes[nodes]).astype(np.int64) << bit
    failure_patterns = [int(each) for each in np.unique(patterns)]
    for size in range(1, len(filters) + 1):
        for chosen in combinations(range(len(filters)), size):
            bits = sum(1 << bit for bit in chosen)
            if all(pattern & bits for pattern in failure_patterns):
                return tuple(
                    _filter_blocker(state, demand, filters, nodes, bit, chosen) for bit in chosen
                )
    raise AssertionError("a node passed every filter")


def _filter_blocker(
    state: State,
    demand: Demand,
    filters: Filters,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
    bit: int,
    chosen: tuple[int, ...],
) -> Blocker:
    """Describe one filter. Free capacity is the maximum on nodes passing the set's others."""
    name, passes = filters[bit]
    if name != "device" and not name.startswith("capacity."):
        return explain.filter_blocker(state, demand, name, int(passes[nodes].sum()))
    others = np.ones(len(nodes), bool)
    for other in chosen:
        if other != bit:
            others &= filters[other][1][nodes]
    return explain.shortage_blocker(state, demand, name, nodes[others])


def _smallest_node_change(
    state: State,
    demand: Demand,
    capacity: FreeCapacity,
    filters: Filters,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
) -> list[Change]:
    """Return the smallest fix to an existing node, or else a node to add."""
    fleet = state.fleet
    matrix = state.fleet.matrix
    fixable = np.ones(len(nodes), bool)
    count = np.zeros(len(nodes), np.int64)
    unknown = unknown_attributes(state, demand.spec)
    attribute_filters = [f"{rule}.{key}" for rule in ("spread", "affinity") for key in unknown]
    shortfall = {
        column: _node_shortfall(state, demand, capacity, nodes, column)
        for column, _ in demand.node_parts
    }
    for name, passes in filters:
        # A GPU shortage also fails the device filter, so count it once.
        count += ~passes[nodes] & (name != "capacity.gpu")
        if name == "device":
            fixable &= shortfall[state.kinds.column(GPU)] < INFEASIBLE
        elif name not in ("state", "throttled", *attribute_filters) and not name.startswith(
            "capacity."
        ):
            fixable &= passes[nodes]
    rows = nodes[fixable]
    share = np.zeros(len(rows), np.int64)
    for column, missing in shortfall.items():
        part = np.minimum(missing[fixable], SHORTFALL_MAX) * _MILLION
        share += part // np.maximum(matrix.capacity[rows, column], 1)
    serials = np.array([fleet.serials[row] for row in rows.tolist()], np.int64)
    order = np.lexsort((serials, share, ~fleet.is_ready[rows], count[fixable]))
    best = int(rows[order[0]]) if len(rows) else -1
    changes = [Change(ATTRIBUTE, key, "", 1) for key in unknown]
    if best < 0:
        return changes + [
            Change(ADD, "", state.kinds.names[column], amount)
            for column, amount in demand.node_parts
        ]
    if not fleet.is_ready[best]:
        changes.append(Change(READY, fleet.ids[best], "", 1))
    if demand.throttleable:
        changes += [
            Change(UNTHROTTLE, fleet.ids[best], kind, resume_level(percent))
            for kind, percent in fleet.throttled_by(best)
        ]
    for column, amount in demand.node_parts:
        best_shortfall = int(shortfall[column][fixable][order[0]])
        if best_shortfall:
            change = capacity_change(state, best, column, amount, best_shortfall)
            changes += split_release(state, demand, change)
    return changes


def _node_shortfall(
    state: State,
    demand: Demand,
    capacity: FreeCapacity,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
    column: int,
) -> Column:
    """Return a kind's shortfall as `(nodes,)`. GPUs count only on matching devices."""
    if column == state.kinds.column(GPU):
        models = state.fleet.model_mask(*demand.cards)[nodes]
        return device_shortfall(capacity.device_free[nodes], models, demand.gpu)
    missing: Column = np.maximum(dict(demand.node_parts)[column] - capacity.free[nodes, column], 0)
    return missing


# Gang size, duration and providers


def _size_and_duration_blockers(
    state: State, queued: Queued, demand: Demand, members: int, allowed_nodes: Mask | None
) -> list[tuple[tuple[Blocker, ...], Change]]:
    """Find blockers when one member fits now, but not the whole gang or duration."""
    if members > MEMBERS_TRIED_MAX:
        return []
    end_ms = end_time_ms(state, queued)
    placeable = _count_placeable(state, demand, members, end_ms, allowed_nodes)
    if placeable >= members:
        return []
    if placeable or not state.reservations.any_upcoming():
        blocker = Blocker(rejections.NO_CAPACITY, "count", "", members, placeable)
        return [((blocker,), _fewer(queued, members - placeable))]
    starts = list(
        dict.fromkeys(reservation.event.start_ms for reservation in state.reservations.upcoming())
    )
    blocker = Blocker(explain.RESERVED, "", "", 1, 0)
    for start_ms in sorted(starts, reverse=True):
        duration_ms = _advised_duration_ms(start_ms - state.now_ms)
        if (
            duration_ms > 0
            and (not end_ms or start_ms < end_ms)
            and _count_placeable(state, demand, members, start_ms, allowed_nodes) >= members
        ):
            return [((blocker,), Change(SHORTER, "", "", duration_ms))]
    return [((blocker,), Change(ADD, "", kind, amount)) for kind, amount in queued.demand[:1]]


def _advised_duration_ms(available_ms: int) -> int:
    """Leave a margin, and round down to minutes, or to hours beyond a day."""
    duration_ms = available_ms - ADVICE_MARGIN_MS
    return duration_ms - duration_ms % (HOUR_MS if duration_ms > DAY_MS else _MINUTE_MS)


def _count_placeable(
    state: State, demand: Demand, members: int, end_ms: int, allowed_nodes: Mask | None
) -> int:
    """Count the members that can be placed until `end_ms` under the gang's layout."""
    if allowed_nodes is not None:
        return 1 if place(state, FreeCapacity(state), demand, end_ms, allowed_nodes) else 0
    return len(place_gang(state, FreeCapacity(state), demand, members, 1, end_ms) or ())


def provider_shortages(state: State, demand: Demand) -> list[tuple[int, int]]:
    """Return `(column, amount)` for each cluster-wide kind that no provider can supply."""
    return [
        (column, amount)
        for column, amount in demand.provider_parts
        if _max_provider_free(state, demand, column) < amount
    ]


def _max_provider_free(state: State, demand: Demand, column: int) -> int:
    ready = ready_providers(state, demand, column)
    return int(state.fleet.matrix.free[ready, column].max(initial=0))


def provider_blocker(state: State, demand: Demand, column: int, amount: int) -> Blocker:
    """Build a `NO_PROVIDER` blocker with the largest free amount."""
    available = _max_provider_free(state, demand, column)
    return Blocker(explain.NO_PROVIDER, "", state.kinds.names[column], amount, available)


def provider_changes(state: State, demand: Demand, kinds: list[tuple[int, int]]) -> list[Change]:
    """Suggest changes to each kind's closest provider.

    A provider can supply several kinds, so as few as possible are made ready.
    """
    fleet = state.fleet
    free = state.fleet.matrix.free
    nearest = {column: _closest_provider(state, demand, column, amount) for column, amount in kinds}
    unready = [
        row for row in dict.fromkeys(nearest.values()) if row >= 0 and not fleet.is_ready[row]
    ]
    for size in range(len(unready) + 1):
        for restored in combinations(unready, size):
            rest = [each for each in kinds if all(free[row, each[0]] < each[1] for row in restored)]
            if all(
                nearest[column] in restored or nearest[column] not in unready for column, _ in rest
            ):
                ready = [Change(READY, fleet.ids[row], "", 1) for row in restored]
                return ready + [
                    capacity_change(state, nearest[column], column, n) for column, n in rest
                ]
    raise AssertionError("making every closest provider ready must cover all kinds")


def _closest_provider(state: State, demand: Demand, column: int, amount: int) -> int:
    """Return the kind's provider with the fewest problems, preferring ready ones, or -1."""
    fleet = state.fleet
    free = state.fleet.matrix.free

    def distance(row: int) -> tuple[int, bool, int, int]:
        unready = not fleet.is_ready[row]
        shortfall = int(free[row, column]) < amount
        return unready + shortfall, unready, -int(free[row, column]), fleet.serials[row]

    offering = [
        row for row in usable_providers(state, demand, column) if fleet.matrix.capacity[row, column]
    ]
    return min(offering, key=distance, default=-1)


def capacity_change(state: State, row: int, column: int, amount: int, shortfall: int = 0) -> Change:
    """Suggest freeing or growing capacity on a row, or adding one if `row` is -1.

    A `shortfall` of 0 is computed from the row's free capacity.
    """
    fleet = state.fleet
    kind = state.kinds.names[column]
    if row < 0:
        return Change(ADD, "", kind, amount)
    shortfall = shortfall or amount - int(fleet.matrix.free[row, column])
    action = FREE if int(fleet.matrix.capacity[row, column]) >= amount else GROW
    return Change(action, fleet.ids[row], kind, shortfall)
