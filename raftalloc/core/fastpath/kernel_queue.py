"""What the kernel asks about those who wait, before it carries a command out. `onlookers` says what it goes by.

Written, as the kernel is, in the part of Python that numba compiles.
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
    """Whether the end of an allocation might let somebody start who waits, or a start be promised."""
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
    """Whether the node of an allocation has what a line needs, once that is over."""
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
    """Whether a grant might take what is promised to somebody who waits, or let a start be promised."""
    if len(onlookers.closed) == 0:
        return False
    if onlookers.lasting and asked.duration_ms[grant] > 0:
        return True
    for p in range(asked.starts[grant], asked.starts[grant + 1]):  # noqa: SIM110 - the compiler knows no `any`
        if onlookers.closed[told.suppliers[p]]:
            return True
    return False


def beside_promises(
    best: int, grant: int, asked: Asked, now_ms: int, supply: Supply, promised: Promised
) -> int:
    """The best of all nodes, where `best` is that of those on which nothing is promised; -1: none, or it is not known.

    It goes where something is promised if that is free then beside it, or if it has ended. If it is not, it depends on
    who stands before whom; where that is sure to be the other, it goes elsewhere.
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
    """What will be left at the start of promises, with an allocation that has begun or is given back."""
    for at in range(len(promised.places)):
        if 0 < live.ends_ms[row] <= promised.starts[at]:
            continue  # it is over by then
        for part in range(live.kind_count[row]):
            if live.suppliers[row, part] == promised.nodes[promised.places[at]]:
                kind = live.kinds[row, part]
                promised.left[at, kind] -= sign * live.amounts[row, part]
