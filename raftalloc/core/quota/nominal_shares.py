"""Divide a nominal quota among the children that take theirs from it (`nominal_from_parent`).

A child's share is subtracted from its parent's own amount, so the subtree's total stays the same.
Shares that exceed the parent's amount are scaled down proportionally.
"""

from collections import Counter
from collections.abc import Iterable

from raftalloc.core import work
from raftalloc.core.model.quotas.adjustments import NOMINAL, apply_adjustments
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC
from raftalloc.core.state.quotas.tree import Quotas


def divide_nominal(quotas: Quotas, rows: Iterable[int]) -> dict[int, dict[str, int]]:
    """Return the nominal amounts left to `rows`, and to every quota that shares a source with one."""
    shares = quotas.nominal_shares
    sources = (next(each for each in quotas.chain(row) if each not in shares) for row in rows)
    left = {row: _requested(quotas, row) for row in sources}
    pending = list(left)
    for row in pending:  # The list grows as children are found.
        below = quotas.child_rows.get(row, {})
        candidates = work.counted(below if len(below) < len(shares) else shares, 1)
        children = [each for each in candidates if each in shares and quotas.parents[each] == row]
        available = dict(left[row])
        total = Counter[str]()
        for child in children:
            left[child] = _requested(quotas, child)
            total.update(left[child])
        for share in map(left.__getitem__, children):
            for kind in share:
                if total[kind] > available.get(kind, 0):
                    share[kind] = share[kind] * available.get(kind, 0) // total[kind]
                if share[kind]:
                    left[row][kind] -= share[kind]
        pending += children
    return left


def _requested(quotas: Quotas, row: int) -> dict[str, int]:
    work.spend(20)
    configured = dict(quotas.specs.get(row, NO_QUOTA_SPEC).nominal)
    return apply_adjustments(configured, quotas.adjustments.active_rules(row, NOMINAL, {}))
