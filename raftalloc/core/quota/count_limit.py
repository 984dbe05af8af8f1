"""Limit the number of quotas that commands configure."""

from collections.abc import Collection
from typing import Final

from raftalloc.core.model.commands import ApplyQuotas, SetQuota
from raftalloc.core.model.rejections import LIMIT_REACHED, Rejection
from raftalloc.core.state.quotas.tree import QUOTAS_MAX, Quotas
from raftalloc.core.state.root import State

OPERATOR_HEADROOM: Final = 1_024
"""The last configured quotas, which scoped callers cannot take."""


def check_quota_count(
    state: State,
    command: SetQuota | ApplyQuotas,
    field: str,
    changed: Collection[str],
    deleted: Collection[str],
) -> Rejection | None:
    """Reject a change that adds quotas beyond the limit. `field` names the rejected argument."""
    quotas = state.quotas
    if state.rules.operator_headroom:
        # Implicit quotas do not count: configuring their common prefix is how to stop their growth.
        limit = QUOTAS_MAX - OPERATOR_HEADROOM if command.within else QUOTAS_MAX
        count = quotas.count() - quotas.implicit_count
        added = len(changed) - _count_configured(quotas, changed)
        removed = _count_configured(quotas, deleted)
    else:
        limit = QUOTAS_MAX
        count = quotas.count()
        added = sum(quotas.row(name) < 0 for name in changed)
        removed = len(deleted)
    if added > removed and count + added - removed > limit:
        return Rejection(LIMIT_REACHED, field, "quotas", (("limit", limit),))
    return None


def _count_configured(quotas: Quotas, names: Collection[str]) -> int:
    rows = map(quotas.row, names)
    return sum(row >= 0 and not quotas.implicit[row] for row in rows)
