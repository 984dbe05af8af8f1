"""Conversion and validation of quota adjustment rules."""

import pytest

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.adjustments import format_adjustment, parse_adjustment
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert import quotas

Rule = quotas_pb2.Adjustment


def apply_request(
    *rules: quotas_pb2.Adjustment, name: str = "team"
) -> quotas_pb2.ApplyQuotasRequest:
    allowance = quotas_pb2.Allowance(nominal={"cpu": 1000}, adjustments=rules)
    result = quotas_pb2.QuotaNode(name=name, limits={"cpu": 4000}, allowance=allowance)
    return quotas_pb2.ApplyQuotasRequest(nodes=[result])


def rule(text: str = "waits>5m: limit+20%", **changes: object) -> quotas_pb2.Adjustment:
    result = parse_adjustment("busy", text, field="rule")
    result.MergeFrom(Rule(**changes))
    return result


def test_rule_round_trips_to_its_original_text():
    """Otherwise `quota diff` would report a false difference."""
    for text in (
        "waits>5m: limit+20%, for=20m",
        "waits>5m: limit+20%",
        "waits>5m: limit+20%, cooldown=1h",
    ):
        (result,) = quotas.parse_apply_quotas(apply_request(rule(text))).nodes
        assert (
            format_adjustment(quotas.quota_spec_to_proto(result.allowance).adjustments[0]) == text
        )


def test_rule_round_trips_with_its_effective_cooldown():
    for text, cooldown_ms in (
        ("waits>5m, fleet<70%: limit+20%, for=20m", 1_200_000),
        ("waiting>9: weight-0.5, bound.weight=0.1", 600_000),
        (
            "nominal.cpu>1%: nominal.cpu-1, bound.cpu=0, until=2027-01-01T00:00:00Z, cooldown=10s",
            10_000,
        ),
    ):
        (result,) = quotas.parse_apply_quotas(apply_request(rule(text))).nodes
        (converted,) = quotas.quota_spec_to_proto(result.allowance).adjustments
        assert converted == rule(text, cooldown_ms=cooldown_ms)


BAD = {
    "name": (Rule(), "is required"),
    "target": (Rule(name="x"), "is missing or invalid"),
    "conditions": (Rule(name="x", target=Rule.TARGET_LIMIT), "is empty"),
    "conditions[1].measure": (rule(conditions=[Rule.Condition()]), "is missing or invalid"),
    "conditions[1].amount": (rule(conditions=[Rule.Condition(measure=Rule.MEASURE_FLEET, amount=-1)]), "out of range"),
    "conditions[1].kind": (
        rule(conditions=[Rule.Condition(measure=Rule.MEASURE_FLEET, kind="x")]), "not a valid resource kind",
    ),
    "by": (rule(by=20_000), "out of range"),
    "kind": (Rule(name="x", conditions=rule().conditions, target=Rule.TARGET_LIMIT, by=1), "is required"),
    "lasts_ms": (rule(lasts_ms=9_999), "out of range"),
    "cooldown_ms": (rule(cooldown_ms=1), "out of range"),
    "expires_ms": (rule(expires_ms=-1), "out of range"),
    "bounds.x": (rule(bounds={"x": 1}), "not a valid resource kind"),
    "bounds": (rule("waits>5m: weight+1", bounds={"cpu": 1}), "cannot have per-kind bounds"),
}  # fmt: skip


@pytest.mark.parametrize("field", BAD)
def test_invalid_rule_names_its_field(field):
    message, problem = BAD[field]
    with pytest.raises(InvalidRequest) as caught:
        quotas.parse_apply_quotas(apply_request(message))
    assert caught.value.field == f"nodes[0].allowance.adjustments[0].{field}"
    assert problem in caught.value.problem


def test_unset_targets_duplicate_names_and_too_many_rules_are_rejected():
    for text in ("waits>5m: limit.gpu+1", "waits>5m: borrowing_limit+20%"):
        with pytest.raises(InvalidRequest, match="to adjust"):
            quotas.parse_apply_quotas(apply_request(rule(text)))
    with pytest.raises(InvalidRequest, match="appears more than once"):
        quotas.parse_apply_quotas(apply_request(rule(), rule("waits>1m: limit+1%")))
    with pytest.raises(InvalidRequest, match=r"too many items \(17\)"):
        quotas.parse_apply_quotas(apply_request(*[rule()] * 17))
