"""Those who wait, as plain commands meet them: whom a grant might pass over, and whom a release might help.

Somebody waits in most fleets: a team that has used up its quota, or a job for which no node is large enough yet. What
others ask for meanwhile is none of their business, mostly, and goes on in batches. The kernel stops before a command
that is: the general path decides that one, and knows what follows for those who wait.

    may_look_on   whether what waits leaves plain commands alone at all
    onlookers     what the kernel is to stop before

A window that is booked looks on in the same way: as a start that is promised to somebody who stands before all.

Whom a start must be promised before others pass is the matter of `overtaking`.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core import lines, profiles, promising
from raftalloc.core.arrays import NOBODY, NOTHING_PROMISED, Onlookers, Promised
from raftalloc.core.bulk import Run
from raftalloc.core.fleet import Mask
from raftalloc.core.overtaking import behind
from raftalloc.core.state import State

LINES_MAX: Final = 512
"""Lines that are short of room: every release is compared with each of them."""
PROMISED_MAX: Final = 64
"""Nodes on which starts are promised, or windows booked: every grant looks at each of them."""


def may_look_on(state: State) -> bool:
    """Whether plain commands may go together beside what waits. `settle` has run.

    Not where what was freed may yet start somebody, or where who waits minds where others live or has a claim by
    victims; nor where a release might let somebody past a promise.
    """
    queue, promises = state.queue, state.promises
    if len(_spoken_for(state)) > PROMISED_MAX:
        return False
    if not queue.requests:
        return not promises.by_id
    return not (
        state.freed.any()
        or promises.held
        or queue.lines.followers
        or np.count_nonzero(queue.lines.status == lines.ROOM) > LINES_MAX
        or _let_others_past(state)
    )


def _let_others_past(state: State) -> bool:
    """Whether somebody would fit where something is promised to another: who that is changes with every share.

    Who has just come did not fit elsewhere, and does not as long as nothing is given back.
    """
    if not state.promises.by_id:
        return False
    table, fleet, requests = state.queue.lines, state.fleet, state.queue.requests
    for slot in np.flatnonzero(table.unknown()).tolist():
        if not requests[table.at(slot).first].queued.terms.is_plain:
            return True  # it may fit in another way
    for row in _promised_rows(state):
        if not fleet.is_node[row]:
            found = table.helped_by_provider(fleet.matrix.capacity[row]) | table.unknown()
        else:
            found = table.fitting(
                fleet.matrix.free[row], (table.status == lines.ROOM) | table.unknown()
            )
        if found.any():
            return True
    return False


def _promised_rows(state: State) -> list[int]:
    """Nodes and providers on which a start is promised."""
    names = {name: None for each in state.promises.by_id.values() for name in each.takes}
    return [state.fleet.row(name) for name in names]


def _spoken_for(state: State) -> list[int]:
    """The same, and those on which a window is booked."""
    if not state.promises.by_id and not state.reservations.any_booked():
        return []
    booked = map(state.fleet.row, state.reservations.booked_rows())
    return [row for row in dict.fromkeys((*_promised_rows(state), *booked)) if row >= 0]


def standing(state: State) -> Mask:
    """(rows,): the nodes that the kernel may take without a question: those that stand, and are not spoken for.

    The same array as long as neither changes: the order of the nodes is kept by it (`ranked`).
    """
    mask, promises = state.fleet.standing_mask((), ()), state.promises
    rows = _spoken_for(state)
    if not rows:
        return mask
    known = promises.standing
    if known is None or known[0] != rows or known[1] is not mask:
        without = mask.copy()
        without[rows] = False
        without.flags.writeable = False
        known = promises.standing = rows, mask, without
    return known[2]


def onlookers(state: State, run: Run) -> Onlookers:
    """What a run is to stop before, in a state that it may begin in."""
    if not state.queue.requests:
        if not state.reservations.any_booked():
            return NOBODY
        return NOBODY._replace(closed=_closed(state), promised=_promised(state, run))
    table, fleet = state.queue.lines, state.fleet
    closed, helpful = _closed(state), np.zeros(len(fleet.ids), np.bool_)
    for row in fleet.providers():
        helpful[row] = closed[row] or table.helped_by_provider(fleet.matrix.capacity[row]).any()
    refusing = np.zeros(len(state.quotas.parents), np.bool_)
    refusing[table.quota_row[table.status == lines.QUOTA]] = True
    kinds, needs = table.short_of_room()
    return Onlookers(
        closed,
        helpful,
        refusing,
        kinds,
        needs,
        bool(table.unknown().any()),
        promising.has_nothing_to_go_by(state),
        bool(state.hopeless),
        _promised(state, run),
    )


def _closed(state: State) -> Mask:
    """(rows,): providers that are spoken for, and those with a kind of theirs: which fits best depends on the time."""
    fleet, capacity = state.fleet, state.fleet.matrix.capacity
    closed, providers = np.zeros(len(fleet.ids), np.bool_), list(fleet.providers())
    rows = [row for row in _spoken_for(state) if not fleet.is_node[row]]
    if rows:
        closed[providers] = capacity[providers][:, capacity[rows].any(axis=0)].any(axis=1)
        closed[rows] = True
    return closed


def _promised(state: State, run: Run) -> Promised:
    """What is left on nodes beside what is promised and booked there, whenever something of it starts."""
    fleet, stands = state.fleet, state.fleet.standing_mask((), ())
    nodes = [row for row in _spoken_for(state) if stands[row]]
    if not nodes:
        return NOTHING_PROMISED
    places, starts, left = [], [], []
    for place, row in enumerate(nodes):
        there = state.promises.on(fleet.ids[row])
        moments = [window.made.start_ms for window in state.reservations.booked_on(fleet.ids[row])]
        for start_ms in dict.fromkeys(moments + [promise.made.start_ms for promise in there]):
            free = profiles.known_at(state, row, start_ms)[0].copy()
            for promise in there:
                if promise.is_active(start_ms):
                    for kind, amount in promise.takes[fleet.ids[row]].items():
                        free[state.kinds.column(kind)] -= amount
            places.append(place)
            starts.append(start_ms)
            left.append(free)
    return Promised(
        np.array(nodes), behind(state, run), np.array(places), np.array(starts), np.array(left)
    )
