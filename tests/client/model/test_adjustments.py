"""Parsing and formatting of quota adjustment rules."""

import pytest

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.adjustments import (
    format_adjustment,
    format_change,
    parse_adjustment,
    parse_adjustments,
)
from raftalloc.errors import InvalidRequest

Rule = quotas_pb2.Adjustment
VALID = {
    "waits>5m,fleet<70%:nominal+20%,for=10m": "waits>5m, fleet<70%: nominal+20%, for=10m",
    " waits > 90s : limit . gpu + 2 ": "waits>90s: limit.gpu+2",
    "waiting>100, limit.disk.nvme>99.5%: borrowing_limit.disk.nvme-1.5, bound.disk.nvme=0": (
        "waiting>100, limit.disk.nvme>99.5%: borrowing_limit.disk.nvme-1.5, bound.disk.nvme=0"
    ),
    "nominal<30%: weight-0.5, cooldown=1h, bound.weight=0.5, until=2027-01-01T00:00:00Z": (
        "nominal<30%: weight-0.5, cooldown=1h, bound.weight=0.5, until=2027-01-01T00:00:00Z"
    ),
    "waits<1500ms: weight+1000%": "waits<1.5s: weight+1000%",
}


@pytest.mark.parametrize("text", VALID)
def test_rule_round_trips_through_text(text):
    rule = parse_adjustment("busy", text, field="rule")
    assert format_adjustment(rule) == VALID[text]
    assert parse_adjustment("busy", format_adjustment(rule), field="rule") == rule


def test_rule_is_parsed_into_canonical_units():
    rule = parse_adjustment(
        "busy", "waits>5m, fleet.gpu<70%: limit.memory-1.5, for=10m, bound.memory=8", field="rule"
    )
    assert rule == Rule(
        name="busy",
        conditions=[
            Rule.Condition(measure=Rule.MEASURE_WAITS, amount=300_000),
            Rule.Condition(measure=Rule.MEASURE_FLEET, amount=700, below=True, kind="gpu"),
        ],
        target=Rule.TARGET_LIMIT,
        by=-1536,
        kind="memory",
        lasts_ms=600_000,
        bounds={"memory": 8192},
    )


INVALID = {
    "": "is not a valid rule",
    "waits>5m": "is not a valid rule",
    "waits: limit+1%": "'waits' is not a valid condition",
    "waits>5: limit+1%": "'5' is not a valid duration",
    "waits.gpu>5m: limit+1%": "cannot take a resource kind",
    "waiting>x: limit+1%": "needs an integer",
    "waits>5m fleet<70%: limit+1%": "is not a valid condition",
    "fleet<70: limit+1%": "needs a percentage",
    "fleet.gpus<70%: limit+1%": "gpus is not a valid resource kind",
    "load>5: limit+1%": "'load>5' is not a valid condition",
    "waits>5m: limit": "'limit' is not a valid change",
    "waits>5m: limits+1%": "'limits+1%' is not a valid change",
    "waits>5m: limit+4": "needs a resource kind",
    "waits>5m: limit.cpu+x": "'x' is not a decimal number",
    "waits>5m: weight.cpu+1": "cannot take a resource kind",
    "waits>5m: limit+1%, forever": "unknown option 'forever'",
    "waits>5m: limit+1%, for=x": "'x' is not a valid duration",
    "waits>5m: limit+1%, until=tomorrow": "is not a valid ISO 8601 time",
}


@pytest.mark.parametrize("text", INVALID)
def test_invalid_rule_reports_field_and_remedy(text):
    with pytest.raises(InvalidRequest) as caught:
        parse_adjustments({"busy": text}, field="adjustments")
    assert INVALID[text] in caught.value.problem
    assert caught.value.field.startswith("adjustments.busy")
    assert caught.value.remedy


def test_change_is_formatted_in_whole_units():
    weight = {"target": Rule.TARGET_WEIGHT, "before": {"weight": 1000}, "after": {"weight": 1500}}
    limit = {"target": Rule.TARGET_LIMIT, "before": {"memory": 1024}, "after": {"memory": 1536}}
    assert format_change(weight) == "weight 1 -> 1.5"
    assert format_change(limit) == "limit memory 1 -> 1.5"
    assert format_change({**limit, "before": {}, "after": {}}) == "limit unchanged"


def test_unnamed_rule_is_rejected():
    with pytest.raises(InvalidRequest, match="must be a mapping of names"):
        parse_adjustments(["waits>5m: limit+1%"], field="adjustments")


def test_long_durations_and_weights_round_trip():
    text = "waits>1234.567s: weight+1234.567, for=31536000.001s, bound.weight=1000000"
    assert format_adjustment(parse_adjustment("busy", text, field="rule")) == text
