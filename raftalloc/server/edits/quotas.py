"""Resolve a quota's patch."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.quota_fields import FIELDS, FieldType
from raftalloc.api.v1.quotas_pb2 import Budget
from raftalloc.client.model.model_lists import PATTERNS_MAX
from raftalloc.client.model.patches.quotas import apply_quota_patch
from raftalloc.client.model.quotas import definition_from_usage
from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.quotas.periods import AMOUNT_S_MAX, rate_period_ms
from raftalloc.core.model.quotas.quota_spec import BUDGETS_MAX
from raftalloc.core.model.rejections import Rejection
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.status import rejection_to_error

if TYPE_CHECKING:
    from raftalloc.api.v1.quotas_pb2 import Allowance, QuotaNode, QuotaPatch, QuotaUsage

ENTRIES_MAX: Final = 1_000
"""The most removals in a patch, and the most entries for each setting. The result has lower limits."""
_TABLE_TYPES: Final = (FieldType.AMOUNTS, FieldType.BUDGETS, FieldType.ADJUSTMENTS)
_TABLES: Final = tuple(spec.name for spec in FIELDS if spec.type in _TABLE_TYPES)
_SETTINGS: Final = ("parent", "limits", *(spec.name for spec in FIELDS))


def check_quota_patch(patch: QuotaPatch) -> None:
    """Raise InvalidRequest for a patch that cannot be merged. Its values are checked in the result."""
    validation.required_name("patch.name", patch.name)
    for field in ("limits", "removals"):
        validation.max_items(f"patch.{field}", getattr(patch, field), ENTRIES_MAX)
    for field in _TABLES:
        limit = BUDGETS_MAX if field.endswith("budgets") else ENTRIES_MAX
        validation.max_items(f"patch.allowance.{field}", getattr(patch.allowance, field), limit)
    validation.max_items("patch.allowance.models", patch.allowance.models, PATTERNS_MAX)
    validation.max_items("patch.caps", patch.caps, BUDGETS_MAX)
    for index, cap in enumerate(patch.caps):
        _check_cap(f"patch.caps[{index}]", cap)
    for index, removal in enumerate(work.counted(patch.removals, 20)):
        field = f"patch.removals[{index}]"
        if removal.setting not in _SETTINGS:
            problem = f"{validation.quote(removal.setting)} is not a quota setting"
            raise InvalidRequest(f"{field}.setting", problem, f"use one of {', '.join(_SETTINGS)}")
        if removal.name and removal.setting not in ("limits", *_TABLES):
            raise InvalidRequest(f"{field}.name", f"{removal.setting} has no entries", "omit it")
        has_periods = removal.setting in ("limits", "budgets", "workflow_budgets")
        if (removal.period or removal.length_ms) and not (
            removal.period and removal.name and has_periods
        ):
            remedy = "name a period and a kind of limits, budgets or workflow_budgets"
            raise InvalidRequest(f"{field}.period", "does not identify a budget", remedy)


def _check_cap(field: str, cap: Budget) -> None:
    if not rate_period_ms(cap.kind):
        problem = f"{validation.quote(cap.kind)} is not a rate"
        raise InvalidRequest(f"{field}.kind", problem, "use allowance.budgets")
    validation.int_in_range(f"{field}.amount_unit_s", cap.amount_unit_s, 1, AMOUNT_S_MAX)
    if cap.at_zero != Budget.AT_ZERO_PREEMPT:
        raise InvalidRequest(f"{field}.at_zero", "is not that of a cap", "use AT_ZERO_PREEMPT")


def resolve_quota(
    patch: QuotaPatch, known: QuotaUsage | None, defaults: Allowance | None
) -> QuotaNode:
    """Return the quota after a checked patch, with its current version. Raises InvalidRequest or Rejected."""
    if known is None and patch.must_exist:
        raise rejection_to_error(Rejection(rejections.UNKNOWN_QUOTA, "agent_type", patch.name))
    quota = definition_from_usage(known, patch.name)
    if defaults is not None and (known is None or known.implicit):
        quota.allowance.MergeFrom(defaults)
    if known is not None and patch.must_exist:
        quota.parent = known.parent
    apply_quota_patch(quota, patch)
    return quota
