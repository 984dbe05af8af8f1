"""Read-modify-write operations on one quota, guarded by the quota's version."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.quota_edits import edit_quota_node
from raftalloc.client.model.quotas import (
    definition_from_usage,
    model_warnings,
)
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftalloc.client.stubs.generated import QuotasService, UsageService

_EDIT_ATTEMPTS: Final = 32


async def edit_quota(
    quotas: QuotasService, name: str, settings: Mapping[str, Any], *, create: bool = True
) -> tuple[quotas_pb2.SetQuotaResponse, quotas_pb2.QuotaUsage | None]:
    """Change only what the settings name, and start again after a concurrent change.

    Return the response and the previous usage. See `prepare_edit`.
    """
    attempts_left = _EDIT_ATTEMPTS
    while True:
        attempts_left -= 1
        quota, known = await prepare_edit(quotas, name, settings, create=create)
        try:
            return await apply_definition(quotas, quota), known
        except Rejected as error:
            if error.code != "QUOTA_CHANGED" or not attempts_left:
                raise


async def apply_definition(
    quotas: QuotasService, quota: quotas_pb2.QuotaNode
) -> quotas_pb2.SetQuotaResponse:
    """Apply a prepared definition and return the quota's new state."""
    response = await quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]))
    usage = await _fetch_usage(quotas, quota.name)
    return quotas_pb2.SetQuotaResponse(quota=usage, index=response.index)


async def put_adjustment(
    quotas: QuotasService, name: str, rule: quotas_pb2.Adjustment
) -> quotas_pb2.SetQuotaResponse:
    """Add an adjustment rule, replacing any rule with the same name.

    Raises `InvalidRequest`, or `Rejected` with UNKNOWN_QUOTA, QUOTA_CHANGED or LIMIT_REACHED.
    """
    quota = await _fetch_definition(quotas, name)
    kept = [
        adjustment for adjustment in quota.allowance.adjustments if adjustment.name != rule.name
    ]
    return await _replace_adjustments(quotas, quota, [*kept, rule])


async def remove_adjustment(
    quotas: QuotasService, name: str, rule: str
) -> quotas_pb2.SetQuotaResponse:
    """Remove an adjustment rule and revert its effect.

    Raises `InvalidRequest` if the rule does not exist, or `Rejected` as `put_adjustment` does.
    """
    quota = await _fetch_definition(quotas, name)
    kept = [adjustment for adjustment in quota.allowance.adjustments if adjustment.name != rule]
    if len(kept) == len(quota.allowance.adjustments):
        known = ", ".join(adjustment.name for adjustment in kept)
        remedy = f"use one of {known}" if known else "the quota has no rules"
        raise InvalidRequest("rule", f"quota {name} has no rule {rule!r:.40}", remedy)
    return await _replace_adjustments(quotas, quota, kept)


async def _fetch_definition(quotas: QuotasService, name: str) -> quotas_pb2.QuotaNode:
    response = await quotas.get_quota_usage(quotas_pb2.GetQuotaUsageRequest(agent_type=name))
    require_known_settings(f"quota {name}", response.quota.allowance)
    return definition_from_usage(response.quota, name)


async def _replace_adjustments(
    quotas: QuotasService, quota: quotas_pb2.QuotaNode, rules: Sequence[quotas_pb2.Adjustment]
) -> quotas_pb2.SetQuotaResponse:
    del quota.allowance.adjustments[:]
    quota.allowance.adjustments.extend(rules)
    try:
        return await apply_definition(quotas, quota)
    except InvalidRequest as error:
        # The caller passed a single rule, so remove the list position from the field path.
        _, inside, term = error.field.partition("].allowance.adjustments[")
        field = f"rule.{term.partition('.')[2]}" if inside else error.field
        raise InvalidRequest(field, error.problem, error.remedy) from error


async def prepare_edit(
    quotas: QuotasService, name: str, settings: Mapping[str, Any], *, create: bool = True
) -> tuple[quotas_pb2.QuotaNode, quotas_pb2.QuotaUsage | None]:
    """Return the edited definition, without applying it, and the current usage (None if new).

    With `create`, a quota that is not configured yet starts below the root. Without, an implicit one
    stays where it is, and any other raises `Rejected` with UNKNOWN_QUOTA.
    """
    request = quotas_pb2.GetQuotaUsageRequest(agent_type=name)
    known = (
        await _fetch_usage(quotas, name)
        if create
        else (await quotas.get_quota_usage(request)).quota
    )
    quota = definition_from_usage(known, name)
    if known is None or known.implicit:
        quota.allowance.MergeFrom(await fetch_defaults(quotas))
    if known is not None and not create:
        quota.parent = known.parent
    require_known_settings(f"quota {name}", quota)
    edit_quota_node(quota, settings)
    return quota, known


async def fetch_defaults(quotas: QuotasService) -> quotas_pb2.Allowance:
    """Return the settings that the cluster's configuration gives new quotas."""
    request = quotas_pb2.GetQuotaUsageRequest(agent_type="root")
    try:
        return (await quotas.get_quota_usage(request)).defaults
    except Rejected as error:
        if error.code != "UNKNOWN_QUOTA":
            raise
    # A scoped caller cannot read the root, but the defaults come with any quota.
    visible = (await quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))).quotas
    if not visible:
        return quotas_pb2.Allowance()
    request.agent_type = visible[0].agent_type
    return (await quotas.get_quota_usage(request)).defaults


async def check_kinds(
    usage: UsageService, definitions: Iterable[quotas_pb2.QuotaNode]
) -> list[str]:
    """Return a warning for each limit on an absent GPU model."""
    try:
        fleet = await usage.utilization()
    except RaftallocError:
        return []  # Advice must not make a completed change look as if it had failed.
    return [each for quota in definitions for each in model_warnings(quota, fleet.gpu_models)]


async def is_configured(quotas: QuotasService, name: str) -> bool:
    """Check whether the quota has been explicitly configured."""
    known = await _fetch_usage(quotas, name)
    return known is not None and not known.implicit


async def _fetch_usage(quotas: QuotasService, name: str) -> quotas_pb2.QuotaUsage | None:
    try:
        response = await quotas.get_quota_usage(quotas_pb2.GetQuotaUsageRequest(agent_type=name))
    except Rejected as error:
        if error.code != "UNKNOWN_QUOTA":
            raise
        return None
    return response.quota
