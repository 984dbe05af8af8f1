"""Validation of Python requests, and their conversion to messages."""

from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.model.requests import (
    Constraint,
    Operator,
    Policy,
    Priority,
    ResourceRequest,
)
from raftalloc.client.model.reservations import build_reserve_request
from raftalloc.errors import InvalidRequest
from raftalloc.values.times import to_datetime, to_duration_ms, to_epoch_ms


def test_on_preempt_is_parsed_by_name() -> None:
    def build(**fields: Any) -> allocator_pb2.AllocateRequest:
        return ResourceRequest(agent_id="a", resources={"cpu": 1}, wait=1, **fields).to_message()

    request = allocator_pb2.AllocateRequest
    assert build().on_preempt == request.ON_PREEMPT_UNSPECIFIED
    assert build(on_preempt="requeue").on_preempt == request.ON_PREEMPT_REQUEUE
    with pytest.raises(InvalidRequest) as caught:
        build(on_preempt="resume")
    assert caught.value.field == "on_preempt"


def test_request_converts_to_canonical_units() -> None:
    request = ResourceRequest(
        agent_id="policy_analyzer_01",
        workflow_id="compliance_audit_2024",
        priority=Priority.HIGH,
        resources={"cpu": 4, "memory": 8, "disk": 50, "api_quota": 1000},
        duration=3600,
        wait=2.5,
        lease_ttl="30s",
        count=3,
        gang=True,
        policy=Policy.WORST_FIT,
        constraints=[
            Constraint("zone", Operator.IN, ("a", "b")),
            Constraint("n", Operator.GT, [4]),
        ],
        idempotency_key="k",
    )
    assert request.to_message() == allocator_pb2.AllocateRequest(
        agent_id="policy_analyzer_01",
        workflow_id="compliance_audit_2024",
        priority=types_pb2.PRIORITY_HIGH,
        resources={"cpu": 4000, "memory": 8192, "disk": 51200, "api_quota": 1_000_000},
        duration_ms=3_600_000,
        wait_ms=2500,
        lease_ttl_ms=30_000,
        count=3,
        gang=True,
        policy=types_pb2.POLICY_WORST_FIT,
        constraints=[
            types_pb2.Constraint(
                key="zone", operator=types_pb2.Constraint.OPERATOR_IN, values=["a", "b"]
            ),
            types_pb2.Constraint(key="n", operator=types_pb2.Constraint.OPERATOR_GT, values=["4"]),
        ],
        idempotency=types_pb2.Idempotency(key="k"),
    )


def test_unset_fields_are_omitted() -> None:
    assert ResourceRequest(agent_id="a", resources={"cpu": 1}).to_message() == (
        allocator_pb2.AllocateRequest(
            agent_id="a", resources={"cpu": 1000}, priority=types_pb2.PRIORITY_MEDIUM, count=1
        )
    )


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("agent_id", ""),
        ("agent_id", "a\nb"),
        ("agent_id", "x" * 10_000_000),
        ("agent_id", "\udcff"),
        ("agent_id", "\N{EURO SIGN}" * 100),
        ("agent_id", None),
        ("workflow_id", "\x00"),
        ("agent_type", "\x85"),
        ("priority", 9),
        ("priority", "URGENT"),
        ("priority", True),
        ("duration", -1),
        ("duration", float("nan")),
        ("duration", 1e12),
        ("duration", "soon"),
        ("wait", float("-inf")),
        ("lease_ttl", 0.05),
        ("count", 0),
        ("count", 10_001),
        ("count", 2.0),
        ("gang", 1),
        ("policy", "tightest"),
        ("gpu_models", "a100"),
        ("constraints", [Constraint("k", Operator.IN, ["v"])] * 17),
        ("constraints[0]", ["zone="]),
        ("constraints[0]", [7]),
        ("constraints[0].values", [Constraint("k", Operator.EXISTS, ["v"])]),
        ("constraints[0].values", [Constraint("k", Operator.IN)]),
        ("constraints[0].values", [Constraint("k", Operator.IN, "ab")]),
        ("constraints[0].operator", [Constraint("k", 99)]),  # type: ignore[arg-type]
        ("reservation_id", -1),
        ("idempotency_key", "k" * 257),
    ],
    ids=lambda value: f"{value!r:.20}",
)
def test_malformed_field_is_rejected_by_name(field: str, value: Any) -> None:
    name = field.partition("[")[0]
    arguments: dict[str, Any] = {"agent_id": "a", "resources": {"cpu": 1}, name: value}
    with pytest.raises(InvalidRequest) as caught:
        ResourceRequest(**arguments).to_message()
    assert caught.value.field == field
    assert caught.value.remedy
    assert len(str(caught.value)) < 300
    assert str(caught.value).isprintable()


def test_gpu_amount_must_be_whole_or_below_one() -> None:
    for amount in (0.25, 1, 8):
        ResourceRequest(agent_id="a", resources={"gpu": amount}).to_message()
    with pytest.raises(InvalidRequest, match=r"1\.5 is neither a fraction"):
        ResourceRequest(agent_id="a", resources={"gpu": 1.5}).to_message()


def test_priority_is_parsed_by_name() -> None:
    request = ResourceRequest(agent_id="a", resources={"cpu": 1}, priority="critical")
    assert request.to_message().priority == types_pb2.PRIORITY_CRITICAL


@pytest.mark.parametrize(
    ("value", "ms"),
    [
        (None, 0),
        (0, 0),
        (3600, 3_600_000),
        (0.1, 100),
        (Decimal("1.001"), 1001),
        (timedelta(minutes=2), 120_000),
        ("250ms", 250),
        ("1.5h", 5_400_000),
        ("7d", 604_800_000),
    ],
)
def test_duration_converts_to_milliseconds(value: Any, ms: int) -> None:
    assert to_duration_ms(value, field="x") == ms


@pytest.mark.parametrize(
    "value",
    ["1e3s", "-1s", True, object(), 10**30, "9" * 50],
)
def test_invalid_duration_is_rejected(value: Any) -> None:
    with pytest.raises(InvalidRequest, match=r"^x: "):
        to_duration_ms(value, field="x")


def test_timestamp_respects_its_time_zone() -> None:
    ms = 1_796_115_600_000
    assert to_epoch_ms("2026-12-01T09:00:00Z", field="x") == ms
    assert to_epoch_ms("2026-12-01T10:00:00+01:00", field="x") == ms
    eastern = datetime(2026, 12, 1, 4, tzinfo=timezone(timedelta(hours=-5)))
    assert to_epoch_ms(eastern, field="x") == ms
    assert to_datetime(ms) == datetime(2026, 12, 1, 9, tzinfo=UTC)
    assert to_datetime(0) is None


@pytest.mark.parametrize(
    "value", ["2026-13-01T09:00:00", "soon", 1_796_115_600, "1969-01-01T00:00:00Z"]
)
def test_invalid_timestamp_is_rejected(value: Any) -> None:
    with pytest.raises(InvalidRequest, match=r"^x: "):
        to_epoch_ms(value, field="x")


def test_reservation_needs_a_duration() -> None:
    arguments: dict[str, Any] = {
        "workflow_id": "w",
        "start_time": "2026-12-01T09:00:00Z",
        "duration": 7200,
        "resources": {"gpu": 1},
        "priority": Priority.CRITICAL,
        "agent_id": "",
        "agent_type": "",
        "gpu_models": (),
        "constraints": (),
        "pool": "",
        "shared_with": (),
        "standing": False,
        **dict.fromkeys(("nodes", "cron", "timezone", "expires_after", "idle_timeout")),
        **dict.fromkeys(("on_trigger", "on_workflow_start", "on_workflow_end")),
    }
    assert build_reserve_request(**arguments).duration_ms == 7_200_000
    with pytest.raises(InvalidRequest, match="duration"):
        build_reserve_request(**{**arguments, "duration": 0})
