"""Send edits of one quota to the leader, and read what helps to describe them."""

from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.patches.quota_settings import parse_quota_patch
from raftalloc.client.model.quotas import model_warnings
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.client.stubs.generated import QuotasService, UsageService


async def edit_quota(
    quotas: QuotasService, name: str, settings: Mapping[str, Any], *, create: bool = True
) -> tuple[quotas_pb2.SetQuotaResponse, quotas_pb2.QuotaUsage | None]:
    """Change only what the settings name. Return the result and the previous usage (None if new)."""
    return await _send(quotas, parse_quota_patch(name, settings, create=create))


async def preview_edit(
    quotas: QuotasService, name: str, settings: Mapping[str, Any], *, create: bool = True
) -> tuple[quotas_pb2.QuotaNode, quotas_pb2.QuotaUsage | None]:
    """Return the edited definition, without applying it, and the current usage (None if new)."""
    request = quotas_pb2.PreviewQuotaRequest(patch=parse_quota_patch(name, settings, create=create))
    response = await quotas.preview_quota(request)
    require_known_settings(f"quota {name}", response.node)
    return response.node, response.previous if response.HasField("previous") else None


async def put_adjustment(
    quotas: QuotasService, name: str, rule: quotas_pb2.Adjustment
) -> quotas_pb2.SetQuotaResponse:
    """Add an adjustment rule, replacing any rule with the same name.

    Raises `InvalidRequest`, or `Rejected` with UNKNOWN_QUOTA or LIMIT_REACHED.
    """
    patch = quotas_pb2.QuotaPatch(name=name, must_exist=True)
    patch.allowance.adjustments.append(rule)
    try:
        response, _ = await _send(quotas, patch)
    except InvalidRequest as error:
        # The caller passed a single rule, so remove the list position from the field path.
        _, inside, term = error.field.partition("].allowance.adjustments[")
        field = f"rule.{term.partition('.')[2]}" if inside else error.field
        raise InvalidRequest(field, error.problem, error.remedy) from error
    return response


async def remove_adjustment(
    quotas: QuotasService, name: str, rule: str
) -> quotas_pb2.SetQuotaResponse:
    """Remove an adjustment rule and revert its effect.

    Raises `InvalidRequest` if the rule does not exist, or `Rejected` with UNKNOWN_QUOTA.
    """
    patch = quotas_pb2.QuotaPatch(name=name, must_exist=True)
    patch.removals.add(setting="adjustments", name=check_name(rule, field="rule"), must_exist=True)
    response, _ = await _send(quotas, patch)
    return response


async def _send(
    quotas: QuotasService, patch: quotas_pb2.QuotaPatch
) -> tuple[quotas_pb2.SetQuotaResponse, quotas_pb2.QuotaUsage | None]:
    response = await quotas.edit_quota(quotas_pb2.EditQuotaRequest(patch=patch))
    result = quotas_pb2.SetQuotaResponse(
        quota=response.quota, index=response.index, budget_warnings=response.budget_warnings
    )
    return result, response.previous if response.HasField("previous") else None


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
    try:
        response = await quotas.get_quota_usage(quotas_pb2.GetQuotaUsageRequest(agent_type=name))
    except Rejected as error:
        if error.code != "UNKNOWN_QUOTA":
            raise
        return False
    return not response.quota.implicit
