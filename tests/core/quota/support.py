"""Budget constructors and units for the quota tests."""

from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec

MINUTE = 60_000
HOUR = 60 * MINUTE
CPU_HOUR = 3_600_000
"""Unit-seconds of one core for an hour."""


def budgets(name: str, *wanted: Budget, parent: str = "root", soft: bool = False) -> ApplyQuotas:
    return ApplyQuotas((QuotaNode(name, parent, allowance=QuotaSpec(soft=soft, budgets=wanted)),))
