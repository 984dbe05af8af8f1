"""Explain a pending or hypothetical request, reporting every blocker.

Each excluded node is counted under the first placement filter that it fails (see
`placement.filters`). Conflicts with future reservations come last, as `reserved`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from raftalloc.core.decide.allocations import as_queued
from raftalloc.core.fairshare import drf
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.model.records import (
    FITS_NOW,
    MUST_WAIT,
    NEVER_FITS,
    AdjustmentUse,
    Blocker,
    Explanation,
)
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.filters import filters
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.pipeline import fit_in_time
from raftalloc.core.placement.topology import standing, unknown_attributes
from raftalloc.core.quota import adjustment, checks
from raftalloc.core.quota.burst import left_ms
from raftalloc.core.scheduler import backfill, ordering
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    ask_of,
    charge_of,
    ends_at,
    never,
    options,
    options_of,
    passed_limits,
    rejection_of,
    try_elsewhere,
    try_start,
)
from raftalloc.core.scheduler.from_reservation import draw_blocker, draw_placement
from raftalloc.core.scheduler.rejections import most_on_devices
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.planned_starts import promise_of
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import millionths

NO_PROVIDER = "NO_PROVIDER"
NO_DEVICE = "NO_DEVICE"
CONSTRAINTS = "CONSTRAINTS"
NO_ATTRIBUTE = "NO_ATTRIBUTE"
NODE_STATE = "NODE_STATE"
RESERVED = "RESERVED"
"""Blocker codes used in addition to the rejection codes."""


def explain(state: State, command: Allocate, *, principal: str = "local") -> Explanation:
    """Predict the result of submitting a request now as `principal`."""
    return _with_levels(state, as_queued(state, command, Origin(principal)))


def explain_waiting(state: State, request_id: int) -> Explanation | None:
    """Explain a pending request, or return None if the ID is not pending."""
    waiting = state.queue.requests.get(request_id)
    if waiting is None:
        return None
    position = ordering.position(state, request_id)
    return _with_levels(state, waiting.queued, position=position)


def _with_levels(state: State, queued: Queued, *, position: int = 0) -> Explanation:
    told = explain_queued(state, queued, position=position)
    if state.quotas.adjustments.rules:
        told = replace(told, rules=tuple(_rules(state, queued.agent_type)))
    if not state.queue.by_share():
        return told
    levels = drf.named_levels(state, ordering.asker_of(state, queued))
    return replace(told, levels=tuple((name, millionths(share)) for name, share in levels))


def _rules(state: State, agent_type: str) -> Iterator[tuple[str, AdjustmentUse]]:
    """Yield the active and upcoming adjustments on an agent type's quota path."""
    for row in state.quotas.chain(state.quotas.charged_row(agent_type)):
        for use in adjustment.uses(state, row):
            if use.steps or use.due_ms:
                yield state.quotas.names[row], use


def explain_queued(
    state: State, queued: Queued, *, position: int = 0, among: Mask | None = None
) -> Explanation:
    """Explain a request. `allowed_nodes` is the `(rows,)` mask of migration targets."""
    ask = ask_of(state, queued)
    nodes = state.fleet.node_count
    if not isinstance(ask, Ask):
        blocker = Blocker(rejections.UNKNOWN_KIND, ask, ask, dict(queued.demand)[ask], 0)
        unknown = Rejection(rejections.UNKNOWN_KIND, f"resources.{ask}", ask)
        return Explanation(NEVER_FITS, (blocker,), nodes, (), 0, "", position, never=unknown)
    if queued.reservation_id:
        return _explain_draw(state, queued, ask)
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    fallen, feasible = _filters(state, queued, ask, among)
    blockers = [*_quota_blockers(state, queued, ask, members), *_provider_blockers(state, ask)]
    if ask.node_parts and not feasible:
        blockers += _node_blockers(state, ask, _in_the_way(state, ask, among, fallen))
    if among is not None:
        result: Placement | list[Placement] | Blocked = try_elsewhere(state, queued, ask, among)
        result = [result] if isinstance(result, Placement) else result
    else:
        result = try_start(state, queued, ask)
    if isinstance(result, list) and among is None:
        made = backfill.protections(state, queued)
        besides = tuple(promise_of(one) for one in made if isinstance(one, Promised))
        result = try_start(state, queued, ask, besides) if besides else result
    if isinstance(result, list):
        row = result[0].node
        chosen = state.fleet.ids[row] if row >= 0 else ""
        found = Explanation(
            FITS_NOW, (), nodes, fallen, feasible, chosen, position, result[0].alternative
        )
        return replace(found, bursts=_bursts(state, queued, ask, result))
    impossible = never(state, queued, ask) or _nowhere(state, ask)
    if not blockers:
        # One member fits now, but not the whole gang or not for the whole duration.
        kind, amount = queued.demand[0]
        asked = min(amount * members, NUMBER_MAX)
        possible = min(amount * feasible, NUMBER_MAX)
        blockers.append(Blocker(rejection_of(state, ask, result).code, "", kind, asked, possible))
    blockers += _of_alternatives(state, queued)
    verdict = MUST_WAIT if impossible is None else NEVER_FITS
    return Explanation(
        verdict, tuple(blockers), nodes, fallen, feasible, "", position, never=impossible
    )


def _nowhere(state: State, ask: Ask) -> Rejection | None:
    """Report a required attribute that no node has. Such a request may still queue."""
    unknown = unknown_attributes(state, ask.terms)
    if not unknown or not ask.node_parts or ask.terms.alternatives:
        return None
    return Rejection(rejections.NO_CAPACITY, rejections.TERMS, unknown[0])


def _bursts(
    state: State, queued: Queued, ask: Ask, placements: list[Placement]
) -> tuple[tuple[str, int], ...]:
    """Return `(quota name, burst deadline)` for the limits that starting now would exceed."""
    if not state.quotas.bursting:
        return ()
    option = options_of(state, queued, ask)[placements[0].alternative]
    passed = passed_limits(state, queued, option, len(placements))
    rows = dict.fromkeys(row for row, *_ in passed)
    return tuple((state.quotas.names[row], state.now_ms + left_ms(state, row)) for row in rows)


def _of_alternatives(state: State, queued: Queued) -> list[Blocker]:
    return [
        replace(blocker, alternative=number)
        for number, option, _ in options(state, queued)
        if number
        for blocker in explain_queued(state, option).blockers
    ]


def _explain_draw(state: State, queued: Queued, ask: Ask) -> Explanation:
    """Explain a draw from a reservation. Draws never queue: `MUST_WAIT` means retry later."""
    nodes = state.fleet.node_count
    blocked = draw_blocker(state, queued, ask)
    if blocked is None:
        row = draw_placement(state, queued, ask).node
        chosen = state.fleet.ids[row] if row >= 0 else ""
        return Explanation(FITS_NOW, (), nodes, (), 1 if chosen else 0, chosen, 0)
    kind = blocked.subject if blocked.subject in dict(queued.demand) else ""
    kind = blocked.field.partition(".")[2] or kind
    asked, left = blocked.number(f"asked.{kind}"), blocked.number(f"left.{kind}")
    blocker = Blocker(blocked.code, blocked.subject, kind, asked, left)
    never_again = blocked.code in (rejections.UNKNOWN_RESERVATION, rejections.WRONG_OWNER)
    found = Explanation(MUST_WAIT, (blocker,), nodes, (), 0, "", 0)
    return replace(found, verdict=NEVER_FITS, never=blocked) if never_again else found


def _quota_blockers(state: State, queued: Queued, ask: Ask, members: int) -> list[Blocker]:
    charge = charge_of(queued, ask, members, ends_at(state, queued))
    return [checks.blocker_of(state, short) for short in checks.shortages(state, charge)]


def _provider_blockers(state: State, ask: Ask) -> list[Blocker]:
    found, fleet = [], state.fleet
    for column, amount in ask.provider_parts:
        free = [
            int(fleet.matrix.free[row, column]) for row in fleet.providers() if fleet.is_ready[row]
        ]
        if max(free, default=0) < amount:
            kind = state.kinds.names[column]
            found.append(Blocker(NO_PROVIDER, "", kind, amount, max(0, *free, 0)))
    return found


def _in_the_way(
    state: State, ask: Ask, among: Mask | None, fallen: tuple[tuple[str, int], ...]
) -> list[tuple[str, int]]:
    """Extend the exclusion counts with filters that fail all nodes but were never first."""
    counts, nodes = dict(fallen), np.flatnonzero(state.fleet.is_node)
    for name, passes in steps(state, Room(state), ask, among):
        # The device filter is redundant if no node has enough free GPU capacity.
        is_told = name == "device" and not ask.models and counts["capacity.gpu"] == len(nodes)
        if not counts[name] and not is_told and not passes[nodes].any():
            counts[name] = len(nodes)
    return list(counts.items())


def _node_blockers(state: State, ask: Ask, fallen: list[tuple[str, int]]) -> list[Blocker]:
    """Build one blocker for each filter that excluded nodes."""
    found, fleet = [], state.fleet
    ready = np.flatnonzero(standing(state, ask))
    amounts = dict(ask.node_parts)
    for name, count in fallen:
        if not count:
            continue
        if name == "state":
            found.append(Blocker(NODE_STATE, "", "", 1, fleet.node_count - count))
        elif name == "constraint":
            keys = ",".join(dict.fromkeys(constraint.key for constraint in ask.constraints))
            found.append(Blocker(CONSTRAINTS, keys, "", 1, fleet.node_count - count))
        elif name == "device":
            models = fleet.model_mask(ask.models)[ready]
            most = most_on_devices(fleet.device_free[ready], models, ask.gpu)
            found.append(Blocker(NO_DEVICE, "|".join(ask.models), "gpu", ask.gpu, most))
        elif name == "reserved":
            found.append(Blocker(RESERVED, "", "", 1, 0))
        elif not name.startswith("capacity."):
            code, subject = named(state, name, ask)
            found.append(Blocker(code, subject, "", 1, fleet.node_count - count))
        else:
            kind = name.partition(".")[2]
            column = state.kinds.column(kind)
            most = max(fleet.matrix.free[ready, column].tolist(), default=0)
            found.append(Blocker(rejections.NO_CAPACITY, "", kind, amounts[column], max(0, most)))
    return found


def named(state: State, name: str, ask: Ask) -> tuple[str, str]:
    """Map a filter name to `(code, subject)`, such as `spread.zone` to `SPREAD`, `zone`.

    The code is `NO_ATTRIBUTE` if no node has the attribute. A pool's subject is its name.
    """
    sort, _, key = name.partition(".")
    if sort in ("spread", "affinity") and key in unknown_attributes(state, ask.terms):
        return NO_ATTRIBUTE, key
    return sort.upper(), ask.terms.pool if sort == "pool" else key


def steps(state: State, room: Room, ask: Ask, among: Mask | None) -> Iterator[tuple[str, Mask]]:
    """Yield the migration target mask, if any, then the placement filters."""
    if among is not None:
        yield "elsewhere", among
    yield from filters(state, room, ask)


def _filters(
    state: State, queued: Queued, ask: Ask, among: Mask | None
) -> tuple[tuple[tuple[str, int], ...], int]:
    """Return `(filter, nodes excluded)` in filter order, and the number of feasible nodes."""
    if not ask.node_parts:
        return (), 0
    fleet, room = state.fleet, Room(state)
    left = fleet.is_node.copy()
    fallen: list[tuple[str, int]] = []
    for name, passes in steps(state, room, ask, among):
        fallen.append((name, int((left & ~passes).sum())))
        left &= passes
    reserved = _reserved(state, room, left, queued, ask)
    fallen.append(("reserved", reserved))
    return tuple(fallen), int(left.sum()) - reserved


def _reserved(state: State, room: Room, left: Mask, queued: Queued, ask: Ask) -> int:
    """Count the nodes that fit now but are reserved before the request would end."""
    if not state.reservations.any_booked():
        return 0
    rows = [state.fleet.row(node_id) for node_id in state.reservations.booked_rows()]
    return sum(
        1
        for row in rows
        if left[row] and fit_in_time(state, room, row, ask, ends_at(state, queued)) is None
    )
