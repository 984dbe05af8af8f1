"""Find the minimal blocker sets of a request and the smallest change that unblocks it.

A request needs every quota on its path, a provider for each cluster-wide kind, and a node that
passes all filters. Each failing quota or provider is therefore a blocker set by itself. For nodes,
the set is the fewest filters that together exclude every node: a minimum hitting set, solved
exactly because filters are few.

The suggested change clears every set. It raises each quota by its shortfall and fixes one node,
chosen by fewest failing filters, readiness, smallest relative shortfall, then registration order.
Future reservations are considered only if some node passes all filters.

With alternatives, blocker sets are reported for each option and the change for the easiest one.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations
from typing import Final

import numpy as np

from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.records import (
    ADD,
    ATTRIBUTE,
    FEWER,
    FITS_NOW,
    FREE,
    GROW,
    RAISE_BUDGET,
    RAISE_QUOTA,
    READY,
    SHORTER,
    Blocker,
    Certificate,
    Change,
)
from raftalloc.core.model.rejections import NUMBER_MAX
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.devices import FAR, short_of_devices
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.topology import is_alone, unknown_attributes
from raftalloc.core.query import explain
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.feasibility import ask_of, charge_of, ends_at, options
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State

PROMISED: Final = "PROMISED"
"""Blocker code for capacity needed by other requests' planned starts. No change is suggested."""
MEMBERS_TRIED_MAX: Final = 1_000
"""The largest gang for which the number of members that fit is computed."""
SHORT_MAX: Final = 1 << 42
"""Cap on shortfalls, so that multiplying by a million fits in int64."""
_CODES: Final = {
    "state": explain.NODE_STATE,
    "constraint": explain.CONSTRAINTS,
    "device": explain.NO_DEVICE,
}
_MILLION: Final = 1_000_000

Filters = list[tuple[str, Mask]]


def certify(state: State, queued: Queued, among: Mask | None = None) -> Certificate:
    """Return a request's blocker sets and suggested changes.

    The result is empty if it can start now or draws from a reservation. `allowed_nodes` is the
    `(rows,)` mask of migration targets.
    """
    if not queued.terms.alternatives or queued.reservation_id or among is not None:
        return _certify_option(state, queued, among)
    proofs = []
    for number, option, ask in options(state, queued):
        proof = (
            _certify_option(state, option, None) if isinstance(ask, Ask) else _unknown(option, ask)
        )
        if not proof.sets:
            return Certificate((), ())
        proofs.append(_of_alternative(proof, number))
    sets = tuple(blockers for proof in proofs for blockers in proof.sets)
    able = [proof.changes for proof in proofs if proof.changes]
    return Certificate(sets, min(able, key=_effort, default=()))


def _of_alternative(proof: Certificate, number: int) -> Certificate:
    return Certificate(
        tuple(
            tuple(replace(each, alternative=number) for each in blockers) for blockers in proof.sets
        ),
        tuple(replace(each, alternative=number) for each in proof.changes),
    )


def _effort(changes: tuple[Change, ...]) -> tuple[bool, int]:
    """Return a sort key that prefers no new hardware, then fewer changes."""
    return any(each.what in (ADD, GROW) for each in changes), len(changes)


def _unknown(queued: Queued, kind: str) -> Certificate:
    """Report a resource kind that has never been registered."""
    amount = dict(queued.demand)[kind]
    blocker = Blocker(rejections.UNKNOWN_KIND, kind, kind, amount, 0)
    return Certificate(((blocker,),), tuple(Change(ADD, "", *each) for each in queued.demand))


def _certify_option(state: State, queued: Queued, among: Mask | None) -> Certificate:
    ask = ask_of(state, queued)
    if queued.reservation_id or not isinstance(ask, Ask):
        return Certificate((), ())
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    sets: list[tuple[Blocker, ...]] = []
    changes: list[Change] = []
    for blocker, change in _quotas(state, queued, ask, members):
        sets.append((blocker,))
        changes.append(change)
    providers = lacking(state, ask)
    sets += [(blocker_of(state, column, amount),) for column, amount in providers]
    changes += changes_of(state, providers)
    room = Room(state)
    steps = [(name, passes.copy()) for name, passes in explain.steps(state, room, ask, among)]
    nodes = np.flatnonzero(state.fleet.is_node)
    if ask.node_parts and not _any_passes(steps, nodes):
        sets.append(_smallest_set(state, ask, room, steps, nodes))
        changes += _least_change(state, ask, room, steps, nodes)
    elif ask.node_parts or not providers:
        # Leave out providers if already reported above. Otherwise they also bound the gang size.
        rest = replace(ask, provider_parts=()) if providers else ask
        found = _of_time_and_number(state, queued, rest, members, among)
        sets += [each for each, _ in found]
        changes += [change for _, change in found]
    is_held_back = not sets and bool(state.queue.requests)
    if is_held_back and explain.explain_queued(state, queued, among=among).verdict != FITS_NOW:
        sets.append((Blocker(PROMISED, "", "", 1, 0),))
    # No fleet change helps a request whose affinity target does not exist.
    is_in_vain = bool(ask.node_parts) and is_alone(state, ask.terms)
    return Certificate(tuple(sets), () if is_in_vain else tuple(changes))


# Quotas


def _quotas(state: State, queued: Queued, ask: Ask, members: int) -> list[tuple[Blocker, Change]]:
    """Return a blocker and a remedy for each violated quota rule, from the leaf up."""
    charge = charge_of(queued, ask, members, ends_at(state, queued))
    found = []
    for short in checks.shortages(state, charge):
        blocker = checks.blocker_of(state, short)
        missing = min(short.asked - short.free, NUMBER_MAX)
        what = RAISE_BUDGET if short.rule in checks.IN_TIME else RAISE_QUOTA
        change = Change(what, blocker.subject, blocker.kind, missing, rule=short.rule)
        found.append((blocker, change))
    return found


# Nodes


def _any_passes(steps: Filters, nodes: np.ndarray[tuple[int], np.dtype[np.int64]]) -> bool:
    left = np.ones(len(nodes), bool)
    for _, passes in steps:
        left &= passes[nodes]
    return bool(left.any())


def _smallest_set(
    state: State,
    ask: Ask,
    room: Room,
    steps: Filters,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
) -> tuple[Blocker, ...]:
    """Return the fewest filters that exclude every node, preferring earlier filters."""
    if not len(nodes):
        return (Blocker(explain.NODE_STATE, "", "", 1, 0),)
    patterns = np.zeros(len(nodes), np.int64)
    for bit, (_, passes) in enumerate(steps):
        patterns |= (~passes[nodes]).astype(np.int64) << bit
    fallen = [int(each) for each in np.unique(patterns)]
    for size in range(1, len(steps) + 1):
        for chosen in combinations(range(len(steps)), size):
            bits = sum(1 << bit for bit in chosen)
            if all(pattern & bits for pattern in fallen):
                return tuple(
                    _blocker(state, ask, room, steps, nodes, bit, chosen) for bit in chosen
                )
    raise AssertionError("a node passed every filter")


def _blocker(
    state: State,
    ask: Ask,
    room: Room,
    steps: Filters,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
    bit: int,
    chosen: tuple[int, ...],
) -> Blocker:
    """Describe one filter. Free capacity is the maximum on nodes passing the set's others."""
    name, passes = steps[bit]
    kind = name.partition("capacity.")[2]
    if not kind:
        keys = dict.fromkeys(each.key for each in ask.constraints)
        subject = ",".join(keys) if name == "constraint" else ""
        code = _CODES.get(name, "")
        if not code:
            code, subject = explain.named(state, name, ask)
        return Blocker(code, subject, "", 1, int(passes[nodes].sum()))
    others = np.ones(len(nodes), bool)
    for other in chosen:
        if other != bit:
            others &= steps[other][1][nodes]
    column = state.kinds.column(kind)
    most = int(room.free[nodes[others], column].max(initial=0))
    return Blocker(rejections.NO_CAPACITY, "", kind, dict(ask.node_parts)[column], most)


def _least_change(
    state: State,
    ask: Ask,
    room: Room,
    steps: Filters,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
) -> list[Change]:
    """Return the smallest fix to an existing node, or else a node to add."""
    fleet, matrix = state.fleet, state.fleet.matrix
    able, count = np.ones(len(nodes), bool), np.zeros(len(nodes), np.int64)
    unknown = unknown_attributes(state, ask.terms)
    by_them = [f"{sort}.{key}" for sort in ("spread", "affinity") for key in unknown]
    short = {column: _short(state, ask, room, nodes, column) for column, _ in ask.node_parts}
    for name, passes in steps:
        # A GPU shortage also fails the device filter, so count it once.
        count += ~passes[nodes] & (name != "capacity.gpu")
        if name == "device":
            able &= short[state.kinds.column(GPU)] < FAR
        elif name != "state" and name not in by_them and not name.startswith("capacity."):
            able &= passes[nodes]
    rows = nodes[able]
    share = np.zeros(len(rows), np.int64)
    for column, missing in short.items():
        part = np.minimum(missing[able], SHORT_MAX) * _MILLION
        share += part // np.maximum(matrix.capacity[rows, column], 1)
    serials = np.array([fleet.serials[row] for row in rows.tolist()], np.int64)
    order = np.lexsort((serials, share, ~fleet.is_ready[rows], count[able]))
    best = int(rows[order[0]]) if len(rows) else -1
    changes = [Change(ATTRIBUTE, key, "", 1) for key in unknown]
    if best < 0:
        return changes + [
            Change(ADD, "", state.kinds.names[column], amount) for column, amount in ask.node_parts
        ]
    if not fleet.is_ready[best]:
        changes.append(Change(READY, fleet.ids[best], "", 1))
    for column, amount in ask.node_parts:
        on_best = int(short[column][able][order[0]])
        if on_best:
            changes.append(more_on(state, best, column, amount, on_best))
    return changes


def _short(
    state: State,
    ask: Ask,
    room: Room,
    nodes: np.ndarray[tuple[int], np.dtype[np.int64]],
    column: int,
) -> Column:
    """Return a kind's shortfall as `(nodes,)`. GPUs count only on matching devices."""
    if column == state.kinds.column(GPU):
        models = state.fleet.model_mask(ask.models)[nodes]
        return short_of_devices(room.device_free[nodes], models, ask.gpu)
    missing: Column = np.maximum(dict(ask.node_parts)[column] - room.free[nodes, column], 0)
    return missing


# Gang size, duration and providers


def _of_time_and_number(
    state: State, queued: Queued, ask: Ask, members: int, among: Mask | None
) -> list[tuple[tuple[Blocker, ...], Change]]:
    """Find blockers when one member fits now, but not the whole gang or duration."""
    if members > MEMBERS_TRIED_MAX:
        return []
    end_ms = ends_at(state, queued)
    possible = _possible(state, ask, members, end_ms, among)
    if possible >= members:
        return []
    if possible or not state.reservations.any_booked():
        blocker = Blocker(rejections.NO_CAPACITY, "count", "", members, possible)
        return [((blocker,), Change(FEWER, "", "", members - possible))]
    starts = list(dict.fromkeys(one.made.start_ms for one in state.reservations.booked()))
    blocker = Blocker(explain.RESERVED, "", "", 1, 0)
    for start_ms in sorted((each for each in starts if each > state.now_ms), reverse=True):
        if (not end_ms or start_ms < end_ms) and _possible(
            state, ask, members, start_ms, among
        ) >= members:
            return [((blocker,), Change(SHORTER, "", "", start_ms - state.now_ms))]
    return [((blocker,), Change(ADD, "", kind, amount)) for kind, amount in queued.demand[:1]]


def _possible(state: State, ask: Ask, members: int, end_ms: int, among: Mask | None) -> int:
    """Count the members that can be placed until `end_ms` under the gang's layout."""
    if among is not None:
        return 1 if place(state, Room(state), ask, end_ms, among) else 0
    return len(place_gang(state, Room(state), ask, members, 1, end_ms) or ())


def lacking(state: State, ask: Ask) -> list[tuple[int, int]]:
    """Return `(column, amount)` for each cluster-wide kind that no provider can supply."""
    return [
        (column, amount)
        for column, amount in ask.provider_parts
        if _most_provided(state, column) < amount
    ]


def _most_provided(state: State, column: int) -> int:
    fleet = state.fleet
    ready = [row for row in fleet.providers() if fleet.is_ready[row]]
    return max(0, *(int(fleet.matrix.free[row, column]) for row in ready), 0)


def blocker_of(state: State, column: int, amount: int) -> Blocker:
    """Build a `NO_PROVIDER` blocker with the largest free amount."""
    most = _most_provided(state, column)
    return Blocker(explain.NO_PROVIDER, "", state.kinds.names[column], amount, most)


def changes_of(state: State, kinds: list[tuple[int, int]]) -> list[Change]:
    """Suggest changes to each kind's closest provider.

    A provider can supply several kinds, so as few as possible are made ready.
    """
    fleet, free = state.fleet, state.fleet.matrix.free
    nearest = {column: _nearest_provider(state, column, amount) for column, amount in kinds}
    away = [row for row in dict.fromkeys(nearest.values()) if row >= 0 and not fleet.is_ready[row]]
    for size in range(len(away) + 1):
        for back in combinations(away, size):
            rest = [each for each in kinds if all(free[row, each[0]] < each[1] for row in back)]
            if all(nearest[column] in back or nearest[column] not in away for column, _ in rest):
                ready = [Change(READY, fleet.ids[row], "", 1) for row in back]
                return ready + [more_on(state, nearest[column], column, n) for column, n in rest]
    raise AssertionError("making every closest provider ready must cover all kinds")


def _nearest_provider(state: State, column: int, amount: int) -> int:
    """Return the kind's provider with the fewest problems, preferring ready ones, or -1."""
    fleet, free = state.fleet, state.fleet.matrix.free

    def distance(row: int) -> tuple[int, bool, int, int]:
        away, short = not fleet.is_ready[row], int(free[row, column]) < amount
        return away + short, away, -int(free[row, column]), fleet.serials[row]

    offering = [row for row in fleet.providers() if fleet.matrix.capacity[row, column]]
    return min(offering, key=distance, default=-1)


def more_on(state: State, row: int, column: int, amount: int, short: int = 0) -> Change:
    """Suggest freeing or growing capacity on a row, or adding one if `row` is -1.

    A `shortfall` of 0 is computed from the row's free capacity.
    """
    fleet, kind = state.fleet, state.kinds.names[column]
    if row < 0:
        return Change(ADD, "", kind, amount)
    short = short or amount - int(fleet.matrix.free[row, column])
    what = FREE if int(fleet.matrix.capacity[row, column]) >= amount else GROW
    return Change(what, fleet.ids[row], kind, short)
