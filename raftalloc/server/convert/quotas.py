"""Convert quotas, budgets and adjustment rules between API messages and core records.

The `parse_*` functions perform all validation that does not depend on cluster state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, assert_never

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.adjustments import COOLDOWN_MS
from raftalloc.core.model import commands
from raftalloc.core.model.adjustments import (
    BORROWING,
    BY_MAX,
    CONDITIONS_MAX,
    COOLDOWN_MS_MIN,
    LIMIT,
    MEASURE_NAMES,
    NOMINAL,
    OF_WEIGHT,
    ONE,
    RULES_PER_QUOTA_MAX,
    TARGET_NAMES,
    WAITING,
    WAITS,
    WEIGHT,
    Adjustment,
    Condition,
)
from raftalloc.core.model.calendars import DAY_MS
from raftalloc.core.model.commands import WEIGHT_MAX, DelegateBudget
from raftalloc.core.model.periods import (
    ALL,
    AMOUNT_S_MAX,
    PERIOD_NAMES,
    ROLLING,
    ROLLING_MS_MAX,
    ROLLING_MS_MIN,
    WARNINGS,
)
from raftalloc.core.model.quantities import (
    AMOUNT_MAX,
    DURATION_MS_MAX,
    KINDS_MAX,
    KINDS_PER_REQUEST_MAX,
    Vector,
    is_kind,
    scale_of,
)
from raftalloc.core.model.quota_spec import (
    ANY_VERSION,
    BUDGETS_MAX,
    NO_ALLOWANCE,
    REFUSE,
    SAME_WEIGHT,
    WARNINGS_MAX,
    Allowance,
    Budget,
    QuotaNode,
)
from raftalloc.core.model.rejections import NUMBER_MAX
from raftalloc.core.query.agent_usage import NO_RULE, AgentUse
from raftalloc.core.state.quotas import DEFAULT, ROOT
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model import records

NODES_MAX: Final = 10_000
"""Maximum number of quotas set, and of quotas deleted, in one request."""
_INDEX_MAX: Final = 1 << 62
_WAITING_MAX: Final = 1 << 30
_SHARE_MAX: Final = 100 * ONE


def apply_quotas(request: quotas_pb2.ApplyQuotasRequest) -> commands.ApplyQuotas:
    """Convert a set of quota updates and deletions. Each name may appear only once."""
    requests.no_surplus(request)
    validation.at_most("nodes", request.nodes, NODES_MAX)
    validation.at_most("deleted", request.deleted, NODES_MAX)
    if not request.nodes and not request.deleted:
        raise InvalidRequest(
            "nodes", "is empty", f"list 1 to {NODES_MAX} quotas in nodes or deleted"
        )
    nodes = [_node(f"nodes[{at}]", each) for at, each in enumerate(request.nodes)]
    deleted = [_deletion(f"deleted[{at}]", each) for at, each in enumerate(request.deleted)]
    named: dict[str, str] = {}
    for field, name in (
        *((f"nodes[{at}].name", node.name) for at, node in enumerate(nodes)),
        *((f"deleted[{at}].name", name) for at, (name, _) in enumerate(deleted)),
    ):
        if name in named:
            raise InvalidRequest(
                field,
                f"{validation.shown(name)} also appears in {named[name]}",
                "list each quota once",
            )
        named[name] = field
    return commands.ApplyQuotas(tuple(nodes), tuple(deleted))


def _deletion(field: str, message: quotas_pb2.QuotaDeletion) -> tuple[str, int]:
    requests.no_surplus(message)
    name = validation.required_name(f"{field}.name", message.name)
    return name, _version(field, message)


def _version(field: str, message: quotas_pb2.QuotaDeletion | quotas_pb2.QuotaNode) -> int:
    if not message.HasField("version"):
        return ANY_VERSION
    return validation.whole(f"{field}.version", message.version, 0, _INDEX_MAX)


def _node(field: str, message: quotas_pb2.QuotaNode) -> QuotaNode:
    requests.no_surplus(message)
    name = validation.required_name(f"{field}.name", message.name)
    parent = validation.name(f"{field}.parent", message.parent)
    if name == ROOT and parent:
        raise InvalidRequest(f"{field}.parent", "the root quota cannot have a parent", "omit it")
    weight = SAME_WEIGHT
    if message.HasField("weight"):
        weight = validation.whole(f"{field}.weight", message.weight, 0, commands.WEIGHT_MAX)
    limits = validation.vector(f"{field}.limits", message.limits, KINDS_MAX, 0)
    allowance = _allowance(f"{field}.allowance", name, message.allowance)
    check_targets(f"{field}.allowance.adjustments", limits, allowance)
    return QuotaNode(
        name=name,
        parent="" if name == ROOT else parent or ROOT,
        limits=limits,
        weight=weight,
        allowance=allowance,
        version=_version(field, message),
    )


def _allowance(field: str, name: str, message: quotas_pb2.Allowance) -> Allowance:
    requests.no_surplus(message)
    if name == ROOT and (message.borrowing_limits or message.lending_limits):
        problem = "the root quota cannot borrow or lend"
        raise InvalidRequest(
            f"{field}.borrowing_limits", problem, "remove its borrowing and lending limits"
        )
    if name != DEFAULT and message.refuse_unknown:
        raise InvalidRequest(
            f"{field}.refuse_unknown",
            f"cannot be set on quota {validation.shown(name)}",
            f"set it on the {DEFAULT} quota",
        )
    if message.burst and not message.burst_ms:
        raise InvalidRequest(
            f"{field}.burst_ms", "is required with burst", "set the maximum burst duration"
        )
    # Unset fields keep the defaults of the record.
    present = {descriptor.name: value for descriptor, value in message.ListFields()}
    values = {
        spec.attribute: _record_value(f"{field}.{spec.name}", spec, present[spec.name])
        for spec in FIELDS
        if spec.name in present
    }
    return Allowance(**values)


def _record_value(field: str, spec: QuotaField, value: Any) -> Any:
    """Validate one message field and convert it to its stored form."""
    match spec.type:
        case FieldType.AMOUNTS:
            return validation.vector(field, value, KINDS_MAX, 0)
        case FieldType.MULTIPLIER if 0 < value < commands.WEIGHT_ONE:
            remedy = f"use at least {commands.WEIGHT_ONE} (100% of the limits), or 0 to disable"
            raise InvalidRequest(field, f"{value} is too small", remedy)
        case FieldType.COUNT | FieldType.DURATION | FieldType.MULTIPLIER | FieldType.PRIORITY:
            return validation.whole(field, value, 0, spec.maximum)
        case FieldType.ENFORCEMENT | FieldType.BOOLEAN:
            return value
        case FieldType.BUDGETS:
            return _budgets(field, value)
        case FieldType.ADJUSTMENTS:
            return adjustments(field, value)
        case _:
            assert_never(spec.type)


def _budgets(field: str, messages: Sequence[quotas_pb2.Budget]) -> tuple[Budget, ...]:
    """Convert budgets, allowing one per resource kind and period."""
    validation.at_most(field, messages, BUDGETS_MAX)
    found: dict[tuple[str, int, int], Budget] = {}
    for at, message in enumerate(messages):
        budget = _budget(f"{field}[{at}]", message)
        if budget.key in found:
            problem = f"duplicates another {budget.kind} budget for the same period"
            raise InvalidRequest(f"{field}[{at}]", problem, "set one budget per kind and period")
        found[budget.key] = budget
    return tuple(found.values())


def delegate_budget(request: quotas_pb2.DelegateBudgetRequest) -> DelegateBudget:
    requests.no_surplus(request)
    agent_id = validation.required_name("agent_id", request.agent_id)
    if not request.token:
        raise InvalidRequest(
            "token", "is required", f"use at least {validation.TOKEN_MIN} random characters"
        )
    validation.at_most("amounts_unit_s", request.amounts_unit_s, KINDS_PER_REQUEST_MAX)
    if not request.amounts_unit_s:
        raise InvalidRequest("amounts_unit_s", "is empty", "delegate at least one resource kind")
    for kind, amount in request.amounts_unit_s.items():
        field = f"amounts_unit_s.{validation.shown(kind)}"
        if not is_kind(kind):
            raise InvalidRequest(field, "is not a valid resource kind", "use a kind such as gpu")
        validation.whole(field, amount, 1, AMOUNT_S_MAX)
    return DelegateBudget(
        token=validation.digest_of("token", request.token),
        agent_id=agent_id,
        agent_type=validation.name("agent_type", request.agent_type)
        or requests.agent_type_of(agent_id),
        amounts=tuple(sorted(request.amounts_unit_s.items())),
        ttl_ms=validation.whole("ttl_ms", request.ttl_ms, 0, 31 * DAY_MS) or DAY_MS,
        parent=validation.digest_of("parent_token", request.parent_token),
        quota=validation.name("quota", request.quota),
    )


def _budget(field: str, message: quotas_pb2.Budget) -> Budget:
    requests.no_surplus(message)
    if not is_kind(message.kind):
        problem = f"{validation.shown(message.kind)} is not a valid resource kind"
        raise InvalidRequest(f"{field}.kind", problem, "use a kind such as gpu or disk.nvme")
    if message.period not in PERIOD_NAMES:
        raise InvalidRequest(
            f"{field}.period", "is missing or invalid", "use day, week, month or rolling"
        )
    least, most = (ROLLING_MS_MIN, ROLLING_MS_MAX) if message.period == ROLLING else (0, 0)
    validation.at_most(f"{field}.warnings", message.warnings, WARNINGS_MAX)
    for at, each in enumerate(message.warnings):
        validation.whole(f"{field}.warnings[{at}]", each, 1, ALL)
    warnings = tuple(sorted({each for each in message.warnings if each != ALL}))
    return Budget(
        kind=message.kind,
        amount=validation.whole(f"{field}.amount_unit_s", message.amount_unit_s, 1, AMOUNT_S_MAX),
        period=message.period,
        length_ms=validation.whole(f"{field}.length_ms", message.length_ms, least, most),
        at_zero=message.at_zero or REFUSE,
        warnings=warnings if message.warnings else WARNINGS,
    )


def adjustments(field: str, messages: Sequence[quotas_pb2.Adjustment]) -> tuple[Adjustment, ...]:
    """Convert adjustment rules, whose names must be unique."""
    validation.at_most(field, messages, RULES_PER_QUOTA_MAX)
    found: dict[str, Adjustment] = {}
    for at, message in enumerate(messages):
        rule = _adjustment(f"{field}[{at}]", message)
        if rule.name in found:
            problem = f"{validation.shown(rule.name)} appears more than once"
            raise InvalidRequest(f"{field}[{at}].name", problem, "give each rule a unique name")
        found[rule.name] = rule
    return tuple(found.values())


def check_targets(field: str, limits: Vector, allowance: Allowance) -> None:
    """Check that the quota sets the value that each of its rules adjusts."""
    there = {LIMIT: limits, NOMINAL: allowance.nominal, BORROWING: allowance.borrowing}
    for at, rule in enumerate(allowance.adjustments):
        kinds = [kind for kind, _ in there.get(rule.target, ())]
        if rule.target == WEIGHT or rule.kind in kinds or (kinds and not rule.kind):
            continue
        name = f"{TARGET_NAMES[rule.target]} for {rule.kind or 'any kind'}"
        remedy = "set it first with `raftalloc quota set` (0 is allowed)"
        raise InvalidRequest(f"{field}[{at}].target", f"the quota has no {name} to adjust", remedy)


def _adjustment(field: str, message: quotas_pb2.Adjustment) -> Adjustment:
    requests.no_surplus(message)
    name = validation.required_name(f"{field}.name", message.name)
    if message.target not in TARGET_NAMES:
        known = ", ".join(TARGET_NAMES.values())
        raise InvalidRequest(f"{field}.target", "is missing or invalid", f"use one of: {known}")
    validation.at_most(f"{field}.conditions", message.conditions, CONDITIONS_MAX)
    if not message.conditions:
        problem, remedy = "is empty", "add a condition, such as waits>5m"
        raise InvalidRequest(f"{field}.conditions", problem, remedy)
    lasts_ms = _length(f"{field}.lasts_ms", message.lasts_ms)
    cooldown_ms = _length(f"{field}.cooldown_ms", message.cooldown_ms)
    return Adjustment(
        name=name,
        conditions=tuple(
            _condition(f"{field}.conditions[{at}]", each)
            for at, each in enumerate(message.conditions)
        ),
        target=message.target,
        by=_by(field, message),
        share=message.share,
        kind=_kind(f"{field}.kind", message.kind) if message.target != WEIGHT else "",
        lasts_ms=lasts_ms,
        cooldown_ms=cooldown_ms or lasts_ms or COOLDOWN_MS,
        bounds=_bounds(f"{field}.bounds", message),
        expires_ms=validation.time_ms(f"{field}.expires_ms", message.expires_ms),
    )


def _length(field: str, value: int) -> int:
    return validation.whole(field, value, COOLDOWN_MS_MIN, DURATION_MS_MAX) if value else 0


def _condition(field: str, message: quotas_pb2.Adjustment.Condition) -> Condition:
    requests.no_surplus(message)
    if message.measure not in MEASURE_NAMES:
        known = ", ".join(MEASURE_NAMES.values())
        raise InvalidRequest(f"{field}.measure", "is missing or invalid", f"use one of: {known}")
    most = {WAITS: DURATION_MS_MAX, WAITING: _WAITING_MAX}.get(message.measure, _SHARE_MAX)
    kind = message.kind if message.measure > WAITING else ""
    amount = validation.whole(f"{field}.amount", message.amount, 0, most)
    return Condition(message.measure, amount, message.below, _kind(f"{field}.kind", kind))


def _kind(field: str, kind: str) -> str:
    if kind and not validation.known_kind(kind):
        problem = f"{validation.shown(kind)} is not a valid resource kind"
        raise InvalidRequest(field, problem, "use a kind such as gpu or disk.nvme")
    return kind


def _by(field: str, message: quotas_pb2.Adjustment) -> int:
    """Validate the step size. An absolute amount needs a kind, because units differ by kind."""
    if not message.by:
        raise InvalidRequest(f"{field}.by", "must not be 0", "use a positive or negative amount")
    if not message.share and not message.kind and message.target != WEIGHT:
        raise InvalidRequest(
            f"{field}.kind",
            "is required for an absolute amount",
            "set a resource kind, or adjust by a percentage",
        )
    most = BY_MAX if message.share else WEIGHT_MAX if message.target == WEIGHT else AMOUNT_MAX
    return validation.whole(f"{field}.by", message.by, -most, most)


def _bounds(field: str, message: quotas_pb2.Adjustment) -> Vector:
    """Convert the per-kind bounds, or the single bound of a weight rule."""
    if message.target != WEIGHT:
        return validation.vector(field, message.bounds, KINDS_MAX, 0)
    if any(name != OF_WEIGHT for name in message.bounds):
        raise InvalidRequest(
            field, "a weight rule cannot have per-kind bounds", f"use the key {OF_WEIGHT}"
        )
    name = f"{field}.{OF_WEIGHT}"
    bounds = message.bounds.items()
    return tuple((key, validation.whole(name, bound, 0, WEIGHT_MAX)) for key, bound in bounds)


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
    """Convert a quota for read-modify-write. The weight is unset, which preserves it."""
    return quotas_pb2.QuotaNode(
        name=record.name,
        parent=record.parent,
        limits=dict(record.limits),
        allowance=allowance(record.allowance),
    )


def adjustment(record: Adjustment) -> quotas_pb2.Adjustment:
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
    return quotas_pb2.Budget(
        kind=record.kind,
        amount_unit_s=record.amount,
        period=quotas_pb2.Budget.Period.ValueType(record.period),
        length_ms=record.length_ms,
        at_zero=quotas_pb2.Budget.AtZero.ValueType(record.at_zero),
        warnings=record.warnings or (ALL,),
    )


def quota(record: records.Quota) -> quotas_pb2.QuotaUsage:
    """Convert a quota's usage, listing each kind that it uses or that it or an ancestor limits."""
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
    return now if now != as_set else None


def agent_use(record: AgentUse) -> quotas_pb2.AgentUsage:
    """Convert an agent's usage, listing each kind that it holds or has a limit for."""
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
