"""The kernel's per-command checks against pending requests.

`queue_guard` builds their inputs. The code must stay within numba's subset of Python.
"""

from __future__ import annotations

from raftalloc.core.fastpath.kernel_arrays import (
    Asked,
    Limits,
    Live,
    Onlookers,
    Promised,
    Supply,
    Told,
)


def helps(row: int, live: Live, supply: Supply, limits: Limits, onlookers: Onlookers) -> bool:
    """Return whether a release might let a pending request start or get a planned start."""
    if len(onlookers.helpful) == 0:
        return False
    if onlookers.unknown or (onlookers.hopeless and live.ends_ms[row] == 0):
        return True
    quota = live.quota[row]
    while quota >= 0:
        if onlookers.refusing[quota]:
            return True
        quota = limits.parents[quota]
    for place in range(live.kind_count[row]):
        if onlookers.helpful[live.suppliers[row, place]]:
            return True
    if live.node[row] >= 0:
        for line in range(len(onlookers.needs)):
            if makes_room(row, line, live, supply, onlookers):
                return True
    return False


def makes_room(row: int, line: int, live: Live, supply: Supply, onlookers: Onlookers) -> bool:
    """Return whether a bucket's demand would fit on the node after this release."""
    node = live.node[row]
    for at in range(len(onlookers.kinds)):
        kind, need = onlookers.kinds[at], onlookers.needs[line, at]
        if need <= max(supply.free[node, kind], 0):
            continue
        free = supply.free[node, kind]
        for place in range(live.kind_count[row]):
            if live.kinds[row, place] == kind and live.suppliers[row, place] == node:
                free += live.amounts[row, place]
        if need > free:
            return False
    return True


def passes(grant: int, asked: Asked, told: Told, onlookers: Onlookers) -> bool:
    """Return whether a grant might take planned capacity or enable a new planned start."""
    if len(onlookers.closed) == 0:
        return False
    if onlookers.lasting and asked.duration_ms[grant] > 0:
        return True
    for p in range(asked.starts[grant], asked.starts[grant + 1]):  # noqa: SIM110 - numba lacks `any`
        if onlookers.closed[told.suppliers[p]]:
            return True
    return False


def beside_promises(
    best: int, grant: int, asked: Asked, now_ms: int, supply: Supply, promised: Promised
) -> int:
    """Return the best node overall, given `best` among the nodes without planned starts.

    A node with plans qualifies if the grant ends before they start or fits alongside them. On a
    conflict, queue order decides: the node is skipped if the grant certainly ranks behind. Return
    -1 if that order is uncertain or no node fits.
    """
    duration_ms = asked.duration_ms[grant]
    for place in range(len(promised.nodes)):
        row = promised.nodes[place]
        if best >= 0 and (
            supply.score[row] > supply.score[best]
            or (
                supply.score[row] == supply.score[best] and supply.serial[row] > supply.serial[best]
            )
        ):
            continue
        has_room = is_left = True
        for p in range(asked.starts[grant], asked.starts[grant + 1]):
            kind, amount = asked.kinds[p], asked.amounts[p]
            if not supply.on_node[kind]:
                continue
            has_room = has_room and supply.free[row, kind] >= amount
            for at in range(len(promised.places)):
                lasts = duration_ms == 0 or now_ms + duration_ms > promised.starts[at]
                if promised.places[at] == place and lasts and promised.left[at, kind] < amount:
                    is_left = False
        if has_room and is_left:
            best = row
        elif has_room and not promised.behind[grant]:
            return -1
    return best


def reckon(row: int, sign: int, live: Live, promised: Promised) -> None:
    """Update the spare capacity at each planned start after a grant or release."""
    for at in range(len(promised.places)):
        if 0 < live.ends_ms[row] <= promised.starts[at]:
            continue  # The allocation ends before this start.
        for part in range(live.kind_count[row]):
            if live.suppliers[row, part] == promised.nodes[promised.places[at]]:
                kind = live.kinds[row, part]
                promised.left[at, kind] -= sign * live.amounts[row, part]
