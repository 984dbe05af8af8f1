"""The shape and usage of the quota tree, as used for fair-share ordering.

`root` does not compete, and `default` is transparent: its children compete directly with the
top-level quotas.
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
    """Yield the quotas that determine a rank, from `row` up to the top level."""
    quotas = state.quotas
    root, default = quotas.row(ROOT), quotas.row(DEFAULT)
    if row in (root, default):
        yield row
        return
    for each in quotas.chain(row):
        if each not in (root, default):
            yield each


def members_of(state: State, row: int) -> Iterator[int]:
    """Yield a quota's children, replacing `default` with its own children."""
    default = state.quotas.row(DEFAULT)
    for child in state.quotas.below.get(row, ()):
        if child == default:
            yield from state.quotas.below.get(default, ())
        else:
            yield child


def is_flat(state: State) -> bool:
    """Return whether the tree has no groups, so that one level of shares decides."""
    quotas = state.quotas
    root, default = quotas.row(ROOT), quotas.row(DEFAULT)
    groups = len(quotas.below) - (root in quotas.below) - (default in quotas.below)
    return groups == 0


def is_group(state: State, row: int) -> bool:
    """Return whether a quota has children and is neither `root` nor `default`."""
    quotas = state.quotas
    return row in quotas.below and row not in (quotas.row(ROOT), quotas.row(DEFAULT))


def charged(state: State, row: int) -> Amounts:
    """Return a subtree's usage by kind, including amounts held by open reservations."""
    taken = state.quotas.used[row] + state.quotas.held[row]
    return {kind: int(taken[kind]) for kind in np.flatnonzero(taken).tolist()}


def past_use(state: State, row: int) -> tuple[Amounts, int]:
    """Return a subtree's historical usage for ordering, and its scale per canonical unit.

    Fall back to current usage if history is disabled.
    """
    past, amounts = state.quotas.past, charged(state, row)
    if not past.on:
        return amounts, 1
    at_ms = past.looks_ms()
    return past.all_used(row, amounts, at_ms), past.weight(at_ms)


def used_until_now(state: State, row: int) -> Amounts:
    """Return a subtree's average usage up to now, in canonical units rounded down."""
    past = state.quotas.past
    weight = past.weight(state.now_ms)
    used = past.all_used(row, charged(state, row), state.now_ms) if weight else {}
    return {kind: amount // weight for kind, amount in used.items()}


def counted(state: State, row: int) -> Amounts:
    """Return current plus `past_weight` times historical usage, scaled by `usage_scale`."""
    part = state.queue.settings.past_weight
    if not part or not state.quotas.past.on:
        return charged(state, row)
    used, unit = past_use(state, row)
    held = charged(state, row)
    return {kind: held.get(kind, 0) * unit * WEIGHT_ONE + part * used[kind] for kind in used}


def parts_of(state: State) -> int:
    """Return the value of one canonical unit in `blended_usage`."""
    past = state.quotas.past
    if not state.queue.settings.past_weight or not past.on:
        return 1
    return WEIGHT_ONE * past.weight(past.looks_ms())


def dominant(state: State, amounts: Amounts, weight: int, parts: int) -> Share:
    """Return the largest fleet fraction of `amounts / scale` over `weight` (thousandths)."""
    totals = state.fleet.totals
    # A kind with no capacity left in the fleet counts as fully used.
    return greatest(
        (amount * WEIGHT_ONE, (totals[kind] * parts or amount) * weight)
        for kind, amount in amounts.items()
    )
