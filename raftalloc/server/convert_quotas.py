"""Quota trees from messages: everything that does not depend on the state is checked here, field by field."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, assert_never

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.core.model import commands
from raftalloc.core.model.calendars import DAY_MS
from raftalloc.core.model.commands import DelegateBudget
from raftalloc.core.model.periods import (
    ALL,
    AMOUNT_S_MAX,
    PERIOD_NAMES,
    ROLLING,
    ROLLING_MS_MAX,
    ROLLING_MS_MIN,
    WARNINGS,
)
from raftalloc.core.model.quantities import KINDS_MAX, KINDS_PER_REQUEST_MAX, is_kind
from raftalloc.core.model.quota_spec import (
    ANY_VERSION,
    BUDGETS_MAX,
    REFUSE,
    SAME_WEIGHT,
    WARNINGS_MAX,
    Allowance,
    Budget,
    QuotaNode,
)
from raftalloc.core.state.quotas import DEFAULT, ROOT
from raftalloc.errors import InvalidRequest
from raftalloc.server import checks, convert, convert_adjustments

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import quotas_pb2

NODES_MAX: Final = 10_000
"""Of one change."""
_INDEX_MAX: Final = 1 << 62


def apply_quotas(request: quotas_pb2.ApplyQuotasRequest) -> commands.ApplyQuotas:
    """Many nodes at once; each name once."""
    convert.no_surplus(request)
    checks.at_most("nodes", request.nodes, NODES_MAX)
    checks.at_most("deleted", request.deleted, NODES_MAX)
    if not request.nodes and not request.deleted:
        raise InvalidRequest(
            "nodes", "is empty", f"give 1 to {NODES_MAX} nodes, or name some in deleted"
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
                field, f"{checks.shown(name)} stands in {named[name]} too", "name each quota once"
            )
        named[name] = field
    return commands.ApplyQuotas(tuple(nodes), tuple(deleted))


def _deletion(field: str, message: quotas_pb2.QuotaDeletion) -> tuple[str, int]:
    convert.no_surplus(message)
    name = checks.required_name(f"{field}.name", message.name)
    return name, _version(field, message)


def _version(field: str, message: quotas_pb2.QuotaDeletion | quotas_pb2.QuotaNode) -> int:
    if not message.HasField("version"):
        return ANY_VERSION
    return checks.whole(f"{field}.version", message.version, 0, _INDEX_MAX)


def _node(field: str, message: quotas_pb2.QuotaNode) -> QuotaNode:
    convert.no_surplus(message)
    name = checks.required_name(f"{field}.name", message.name)
    parent = checks.name(f"{field}.parent", message.parent)
    if name == ROOT and parent:
        raise InvalidRequest(f"{field}.parent", "root stands under nothing", "leave it out")
    weight = SAME_WEIGHT
    if message.HasField("weight"):
        weight = checks.whole(f"{field}.weight", message.weight, 0, commands.WEIGHT_MAX)
    limits = checks.vector(f"{field}.limits", message.limits, KINDS_MAX, 0)
    allowance = _allowance(f"{field}.allowance", name, message.allowance)
    convert_adjustments.check_targets(f"{field}.allowance.adjustments", limits, allowance)
    return QuotaNode(
        name=name,
        parent="" if name == ROOT else parent or ROOT,
        limits=limits,
        weight=weight,
        allowance=allowance,
        version=_version(field, message),
    )


def _allowance(field: str, name: str, message: quotas_pb2.Allowance) -> Allowance:
    convert.no_surplus(message)
    if name == ROOT and (message.borrowing_limits or message.lending_limits):
        problem = "root has nobody to borrow from or to lend to"
        raise InvalidRequest(
            f"{field}.borrowing_limits", problem, "leave borrowing and lending limits of root out"
        )
    if name != DEFAULT and message.refuse_unknown:
        raise InvalidRequest(
            f"{field}.refuse_unknown",
            f"says nothing of {checks.shown(name)}",
            f"set it on {DEFAULT}",
        )
    if message.burst and not message.burst_ms:
        raise InvalidRequest(f"{field}.burst_ms", "is absent", "say for how long a burst may last")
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
            return checks.vector(field, value, KINDS_MAX, 0)
        case FieldType.MULTIPLIER if 0 < value < commands.WEIGHT_ONE:
            remedy = f"use at least {commands.WEIGHT_ONE} (100% of the limits), or 0 to disable"
            raise InvalidRequest(field, f"{value} is too small", remedy)
        case FieldType.COUNT | FieldType.DURATION | FieldType.MULTIPLIER | FieldType.PRIORITY:
            return checks.whole(field, value, 0, spec.maximum)
        case FieldType.ENFORCEMENT | FieldType.BOOLEAN:
            return value
        case FieldType.BUDGETS:
            return _budgets(field, value)
        case FieldType.ADJUSTMENTS:
            return convert_adjustments.adjustments(field, value)
        case _:
            assert_never(spec.type)


def _budgets(field: str, messages: Sequence[quotas_pb2.Budget]) -> tuple[Budget, ...]:
    """Each kind and period once."""
    checks.at_most(field, messages, BUDGETS_MAX)
    found: dict[tuple[str, int, int], Budget] = {}
    for at, message in enumerate(messages):
        budget = _budget(f"{field}[{at}]", message)
        if budget.key in found:
            problem = f"is another of {budget.kind} for the same period"
            raise InvalidRequest(f"{field}[{at}]", problem, "give one for each kind and period")
        found[budget.key] = budget
    return tuple(found.values())


def delegate_budget(request: quotas_pb2.DelegateBudgetRequest) -> DelegateBudget:
    """A part of a budget that is handed on."""
    convert.no_surplus(request)
    agent_id = checks.required_name("agent_id", request.agent_id)
    if not request.token:
        raise InvalidRequest("token", "is empty", f"make {checks.TOKEN_MIN} characters at random")
    checks.at_most("amounts_unit_s", request.amounts_unit_s, KINDS_PER_REQUEST_MAX)
    if not request.amounts_unit_s:
        raise InvalidRequest("amounts_unit_s", "is empty", "name one kind at least")
    for kind, amount in request.amounts_unit_s.items():
        field = f"amounts_unit_s.{checks.shown(kind)}"
        if not is_kind(kind):
            raise InvalidRequest(field, "is no resource kind", "name one, such as gpu")
        checks.whole(field, amount, 1, AMOUNT_S_MAX)
    return DelegateBudget(
        token=checks.digest_of("token", request.token),
        agent_id=agent_id,
        agent_type=checks.name("agent_type", request.agent_type) or convert.agent_type_of(agent_id),
        amounts=tuple(sorted(request.amounts_unit_s.items())),
        ttl_ms=checks.whole("ttl_ms", request.ttl_ms, 0, 31 * DAY_MS) or DAY_MS,
        parent=checks.digest_of("parent_token", request.parent_token),
        quota=checks.name("quota", request.quota),
    )


def _budget(field: str, message: quotas_pb2.Budget) -> Budget:
    convert.no_surplus(message)
    if not is_kind(message.kind):
        problem = f"{checks.shown(message.kind)} is no resource kind"
        raise InvalidRequest(f"{field}.kind", problem, "name one, such as gpu or disk.nvme")
    if message.period not in PERIOD_NAMES:
        raise InvalidRequest(f"{field}.period", "is missing", "say day, week, month or rolling")
    least, most = (ROLLING_MS_MIN, ROLLING_MS_MAX) if message.period == ROLLING else (0, 0)
    checks.at_most(f"{field}.warnings", message.warnings, WARNINGS_MAX)
    for at, each in enumerate(message.warnings):
        checks.whole(f"{field}.warnings[{at}]", each, 1, ALL)
    warnings = tuple(sorted({each for each in message.warnings if each != ALL}))
    return Budget(
        kind=message.kind,
        amount=checks.whole(f"{field}.amount_unit_s", message.amount_unit_s, 1, AMOUNT_S_MAX),
        period=message.period,
        length_ms=checks.whole(f"{field}.length_ms", message.length_ms, least, most),
        at_zero=message.at_zero or REFUSE,
        warnings=warnings if message.warnings else WARNINGS,
    )
