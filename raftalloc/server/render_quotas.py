"""Quota nodes and what agents hold under them, from records of the core to API messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.api.v1 import quotas_pb2
from raftalloc.core.model.adjustments import Adjustment
from raftalloc.core.model.periods import ALL
from raftalloc.core.model.quantities import scale_of
from raftalloc.core.model.quota_spec import NO_ALLOWANCE, Allowance, Budget, QuotaNode
from raftalloc.core.model.rejections import NUMBER_MAX
from raftalloc.core.query.agent_usage import NO_RULE, AgentUse

if TYPE_CHECKING:
    from raftalloc.core.model import records


def allowance(record: Allowance) -> quotas_pb2.Allowance:
    """Convert a quota spec to its message. Fields that have their default value stay unset."""
    values = {}
    for spec in FIELDS:
        value = getattr(record, spec.attribute)
        if value != getattr(NO_ALLOWANCE, spec.attribute):
            values[spec.name] = _message_value(spec, value)
    return quotas_pb2.Allowance(**values)


def _message_value(spec: QuotaField, value: Any) -> Any:
    match spec.type:
        case FieldType.AMOUNTS:
            return dict(value)
        case FieldType.BUDGETS:
            return map(budget, value)
        case FieldType.ADJUSTMENTS:
            return map(adjustment, value)
        case _:
            return value


def node(record: QuotaNode) -> quotas_pb2.QuotaNode:
    """A quota as it is set, to be changed and set again. Its weight is left out: it stays."""
    return quotas_pb2.QuotaNode(
        name=record.name,
        parent=record.parent,
        limits=dict(record.limits),
        allowance=allowance(record.allowance),
    )


def adjustment(record: Adjustment) -> quotas_pb2.Adjustment:
    """One rule that adjusts it."""
    return quotas_pb2.Adjustment(
        name=record.name,
        conditions=[
            quotas_pb2.Adjustment.Condition(
                measure=quotas_pb2.Adjustment.Measure.ValueType(each.measure),
                amount=each.amount,
                below=each.below,
                kind=each.kind,
            )
            for each in record.conditions
        ],
        target=quotas_pb2.Adjustment.Target.ValueType(record.target),
        by=record.by,
        share=record.share,
        kind=record.kind,
        lasts_ms=record.lasts_ms,
        cooldown_ms=record.cooldown_ms,
        bounds=dict(record.bounds),
        expires_ms=record.expires_ms,
    )


def budget(record: Budget) -> quotas_pb2.Budget:
    """One budget."""
    return quotas_pb2.Budget(
        kind=record.kind,
        amount_unit_s=record.amount,
        period=quotas_pb2.Budget.Period.ValueType(record.period),
        length_ms=record.length_ms,
        at_zero=quotas_pb2.Budget.AtZero.ValueType(record.at_zero),
        warnings=record.warnings or (ALL,),
    )


def quota(record: records.Quota) -> quotas_pb2.QuotaUsage:
    """A quota node; every kind that is limited or used, here or further up."""
    limits, limits_now, used = map(dict, (record.limits, record.limits_now, record.used))
    own, borrowed = dict(record.own), dict(record.borrowed)
    lent, available = dict(record.lent), dict(record.available)
    entitlement, past = dict(record.entitlement), dict(record.past)
    wanted = {kind for kind in (*entitlement, *past) if entitlement.get(kind) or past.get(kind)}
    busy = {kind for kind, amount in used.items() if amount}
    named = {*own, *record.allowance.kinds}
    kinds = sorted(limits.keys() | available.keys() | busy | named | wanted)
    message = quotas_pb2.QuotaUsage(
        agent_type=record.name,
        parent=record.parent,
        kinds=[
            quotas_pb2.QuotaUsage.Kind(
                kind=kind,
                used=used.get(kind, 0),
                limited=kind in limits,
                limit=limits.get(kind, 0),
                limit_now=_other(limits_now.get(kind), limits.get(kind)),
                nominal=own.get(kind, 0),
                borrowed=borrowed.get(kind, 0),
                lent=lent.get(kind, 0),
                bounded=kind in available,
                available=available.get(kind, 0),
                scale=scale_of(kind),
                entitled=kind in entitlement,
                entitlement=entitlement.get(kind, 0),
                past_use=past.get(kind, 0),
            )
            for kind in kinds
        ],
        allowance=allowance(record.allowance),
        version=record.version,
        overrun_ms=record.overrun_ms,
        burst_until_ms=record.burst_until_ms,
        burst_left_ms=record.burst_left_ms,
        allocations_count=record.allocations,
        implicit=record.implicit,
        weight=record.weight,
        weight_now=_other(record.weight_now, record.weight),
        adjusted=[
            quotas_pb2.AdjustmentUsage(
                name=use.name,
                steps=use.steps,
                until_ms=use.until_ms,
                fired_ms=use.fired_ms,
                due_ms=use.due_ms,
            )
            for use in record.adjusted
        ],
        share_millionths=record.share_millionths,
        budgets=[
            quotas_pb2.BudgetUsage(
                budget=budget(use.budget),
                spent_unit_s=min(use.spent, NUMBER_MAX),
                left_unit_s=max(use.left, -NUMBER_MAX),
                ends_ms=use.ends_ms,
                spent_at_ms=min(use.zero_ms, NUMBER_MAX),
            )
            for use in record.budgets
        ],
        delegations=map(delegation, record.delegations),
    )
    if record.factor_millionths >= 0:
        message.fair_share_factor_millionths = record.factor_millionths
    return message


def delegation(record: records.DelegationUse) -> quotas_pb2.DelegationUsage:
    """What is handed on of a budget."""
    return quotas_pb2.DelegationUsage(
        delegation_id=record.delegation_id,
        parent_id=record.parent,
        agent_id=record.agent_id,
        kinds=[
            quotas_pb2.DelegationUsage.Kind(kind=kind, amount_unit_s=amount, left_unit_s=left)
            for kind, amount, left in record.kinds
        ],
        allocations_count=record.allocations,
        expires_ms=record.expires_ms,
        ended=record.ended,
    )


def _other(now: int | None, as_set: int | None) -> int | None:
    """What holds, where that is not what was set."""
    return now if now != as_set else None


def agent_use(record: AgentUse) -> quotas_pb2.AgentUsage:
    """What an agent holds; every kind that it holds or is limited in."""
    used, limits, limited_by = dict(record.used), dict(record.limits), dict(record.limited_by)
    message = quotas_pb2.AgentUsage(
        agent_id=record.agent_id,
        quota=record.quota,
        kinds=[
            quotas_pb2.AgentUsage.Kind(
                kind=kind,
                used=used.get(kind, 0),
                limited=kind in limits,
                limit=limits.get(kind, 0),
                limited_by=limited_by.get(kind, ""),
            )
            for kind in sorted(used.keys() | limits.keys())
        ],
        allocations_count=record.allocations,
    )
    if record.allocations_max != NO_RULE:
        message.allocations_max = record.allocations_max
    return message
