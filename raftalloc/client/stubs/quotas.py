"""Read-modify-write operations on one quota, guarded by the quota's version."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.quotas import change, node_as_it_is
from raftalloc.errors import InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.client.stubs.services import QuotasService


async def set_rules(
    quotas: QuotasService, name: str, given: Mapping[str, Any]
) -> quotas_pb2.SetQuotaResponse:
    """Change what is given of a node of the group, for the version that it has now, and tell what it is then.

    Raises InvalidRequest; Rejected (QUOTA_CHANGED: somebody else changed it meanwhile; UNKNOWN_QUOTA, QUOTA_CYCLE).
    """
    node, _ = await changed_node(quotas, name, given)
    done = await quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[node]))
    return quotas_pb2.SetQuotaResponse(quota=await _usage(quotas, name), index=done.index)


async def put_adjustment(
    quotas: QuotasService, name: str, rule: quotas_pb2.Adjustment
) -> quotas_pb2.SetQuotaResponse:
    """Give a quota of the group a rule that adjusts it, in the place of one of its name if there is one.

    Raises InvalidRequest; Rejected (UNKNOWN_QUOTA, QUOTA_CHANGED, LIMIT_REACHED).
    """
    node = await _known_node(quotas, name)
    kept = [each for each in node.allowance.adjustments if each.name != rule.name]
    return await _readjusted(quotas, node, [*kept, rule])


async def remove_adjustment(
    quotas: QuotasService, name: str, rule: str
) -> quotas_pb2.SetQuotaResponse:
    """Take a rule away; what it did is taken back. Raises as above, and InvalidRequest where there is none."""
    node = await _known_node(quotas, name)
    kept = [each for each in node.allowance.adjustments if each.name != rule]
    if len(kept) == len(node.allowance.adjustments):
        known = ", ".join(each.name for each in kept)
        remedy = f"there is {known}" if known else "it has none"
        raise InvalidRequest("rule", f"{rule!r:.40} is no rule of {name}", remedy)
    return await _readjusted(quotas, node, kept)


async def _known_node(quotas: QuotasService, name: str) -> quotas_pb2.QuotaNode:
    found = await quotas.get_quota_usage(quotas_pb2.GetQuotaUsageRequest(agent_type=name))
    return node_as_it_is(found.quota, name)


async def _readjusted(
    quotas: QuotasService, node: quotas_pb2.QuotaNode, rules: Sequence[quotas_pb2.Adjustment]
) -> quotas_pb2.SetQuotaResponse:
    del node.allowance.adjustments[:]
    node.allowance.adjustments.extend(rules)
    try:
        done = await quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[node]))
    except InvalidRequest as error:
        # The caller gave one rule, and knows of no list that it stands in.
        _, inside, term = error.field.partition("].allowance.adjustments[")
        field = f"rule.{term.partition('.')[2]}" if inside else error.field
        raise InvalidRequest(field, error.problem, error.remedy) from error
    return quotas_pb2.SetQuotaResponse(quota=await _usage(quotas, node.name), index=done.index)


async def changed_node(
    quotas: QuotasService, name: str, given: Mapping[str, Any]
) -> tuple[quotas_pb2.QuotaNode, quotas_pb2.QuotaUsage | None]:
    """A node of the group as it would be, for the version that it has now; and as it is, None where there is none."""
    known = await _usage(quotas, name)
    node = node_as_it_is(known, name)
    change(node, given)
    return node, known


async def is_there(quotas: QuotasService, name: str) -> bool:
    """Whether somebody has set this quota."""
    known = await _usage(quotas, name)
    return known is not None and not known.implicit


async def _usage(quotas: QuotasService, name: str) -> quotas_pb2.QuotaUsage | None:
    try:
        found = await quotas.get_quota_usage(quotas_pb2.GetQuotaUsageRequest(agent_type=name))
    except Rejected as error:
        if error.code != "UNKNOWN_QUOTA":
            raise
        return None
    return found.quota
