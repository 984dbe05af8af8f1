"""Compare the amounts that queue buckets need with those that nodes have free."""

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.jit import JitLoop

ByKind = Column
"""Shape (slots or fleet rows, all kinds), in any layout."""
Grid = Mask
"""Writable and contiguous, shape (rows, slots)."""


def _mark_in_loop(
    slots: Column,
    rows: Column,
    kinds: Column,
    needs: ByKind,
    free: ByKind,
    fits: Grid,
    useful: Mask,
) -> None:
    """Set `fits` where a bucket fits a node, and `useful` for the nodes that fit any. Both start false."""
    if not len(slots):
        return
    # In a full fleet, most nodes lack even the smallest need of some kind.
    useful[:] = True
    for kind in kinds:
        smallest = needs[slots[0], kind]
        for slot in slots:
            smallest = min(smallest, needs[slot, kind])
        for line in range(len(rows)):
            useful[line] &= smallest <= max(free[rows[line], kind], 0)
    for line in range(len(rows)):
        if not useful[line]:
            continue
        useful[line] = False
        for position in range(len(slots)):
            for kind in kinds:
                # Negative free capacity must not block buckets that do not request that kind.
                if needs[slots[position], kind] > max(free[rows[line], kind], 0):
                    break
            else:
                fits[line, position] = useful[line] = True


def _mark_by_kind(
    slots: Column,
    rows: Column,
    kinds: Column,
    needs: ByKind,
    free: ByKind,
    fits: Grid,
    useful: Mask,
) -> None:
    fits[:] = True
    for kind in kinds.tolist():
        fits &= needs[:, kind].take(slots) <= np.maximum(free[:, kind].take(rows), 0)[:, None]
    fits.any(axis=1, out=useful)


mark_fitting = JitLoop(
    _mark_in_loop,
    _mark_by_kind,
    samples={"ByKind": np.zeros((4, 4), np.int64)[::2, ::2], "Grid": np.zeros((2, 2), np.bool_)},
)
