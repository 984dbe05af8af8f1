"""Who is compared with whom: the quota tree as the order of the queue sees it.

`root` is no party, and `default` no group: what hangs below it stands beside the teams.

What the order of the queue counts of a quota node: what it holds, and what it has used (`past`).
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.state.quotas import DEFAULT, ROOT
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import Share, greatest
from raftalloc.core.state.usage_history import Amounts


def path_of(state: State, row: int) -> Iterator[int]:
    """The nodes by which one stands in the order: itself first, the child of root last."""
    quotas = state.quotas
    root, default = quotas.row(ROOT), quotas.row(DEFAULT)
    if row in (root, default):
        yield row
        return
    for each in quotas.chain(row):
        if each not in (root, default):
            yield each


def members_of(state: State, row: int) -> Iterator[int]:
    """The nodes that share what a node has: its children, and in the place of `default` those of that."""
    default = state.quotas.row(DEFAULT)
    for child in state.quotas.below.get(row, ()):
        if child == default:
            yield from state.quotas.below.get(default, ())
        else:
            yield child


def is_flat(state: State) -> bool:
    """Whether all stand directly below root: then only their own shares count."""
    quotas = state.quotas
    root, default = quotas.row(ROOT), quotas.row(DEFAULT)
    groups = len(quotas.below) - (root in quotas.below) - (default in quotas.below)
    return groups == 0


def is_group(state: State, row: int) -> bool:
    """Whether a node has members: what is charged at it stands beside them."""
    quotas = state.quotas
    return row in quotas.below and row not in (quotas.row(ROOT), quotas.row(DEFAULT))


def charged(state: State, row: int) -> Amounts:
    """What is charged at and below a node now, by kind: used, and held for open reservations."""
    taken = state.quotas.used[row] + state.quotas.held[row]
    return {kind: int(taken[kind]) for kind in np.flatnonzero(taken).tolist()}


def past_use(state: State, row: int) -> tuple[Amounts, int]:
    """What has been used at and below a node, as the order sees it, and in how many parts of a canonical unit that is.

    Where nothing is remembered, the present is all there is of the past.
    """
    past, amounts = state.quotas.past, charged(state, row)
    if not past.on:
        return amounts, 1
    at_ms = past.looks_ms()
    return past.all_used(row, amounts, at_ms), past.weight(at_ms)


def used_until_now(state: State, row: int) -> Amounts:
    """What has been used at and below a node until now, on average, in canonical units rounded down."""
    past = state.quotas.past
    weight = past.weight(state.now_ms)
    used = past.all_used(row, charged(state, row), state.now_ms) if weight else {}
    return {kind: amount // weight for kind, amount in used.items()}


def counted(state: State, row: int) -> Amounts:
    """What counts of a node where shares decide: what it holds and, by `past_weight`, has used. See `parts_of`."""
    part = state.queue.settings.past_weight
    if not part or not state.quotas.past.on:
        return charged(state, row)
    used, unit = past_use(state, row)
    held = charged(state, row)
    return {kind: held.get(kind, 0) * unit * WEIGHT_ONE + part * used[kind] for kind in used}


def parts_of(state: State) -> int:
    """In how many parts of a canonical unit `counted` tells."""
    past = state.quotas.past
    if not state.queue.settings.past_weight or not past.on:
        return 1
    return WEIGHT_ONE * past.weight(past.looks_ms())


def dominant(state: State, amounts: Amounts, weight: int, parts: int) -> Share:
    """Of amounts, in so many parts of a unit, the greatest part of the fleet of a kind; by weight, in thousandths."""
    totals = state.fleet.totals
    # A kind that the fleet has lost altogether counts as taken whole.
    return greatest(
        (amount * WEIGHT_ONE, (totals[kind] * parts or amount) * weight)
        for kind, amount in amounts.items()
    )
