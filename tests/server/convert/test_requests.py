"""Conversion of requests to commands, and their validation."""

from collections.abc import Iterator, Mapping

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, quotas_pb2, reservations_pb2, types_pb2
from raftalloc.core.model import commands
from raftalloc.core.model.quantities import AMOUNT_MAX, BASE_KINDS, DURATION_MS_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.server.convert.reservations import parse_reserve
from raftalloc.values.agent_ids import infer_agent_type

Constraint = types_pb2.Constraint


def request(**fields) -> allocator_pb2.AllocateRequest:
    return allocator_pb2.AllocateRequest(**{"agent_id": "a_1", "resources": {"cpu": 1}, **fields})


def expect_invalid(convert, message) -> InvalidRequest:
    with pytest.raises(InvalidRequest) as caught:
        convert(message)
    assert caught.value.remedy, "the error has no remedy"
    return caught.value


def allocate(message: allocator_pb2.AllocateRequest) -> commands.Allocate:
    return requests.parse_allocate(message, commands.WORST_FIT)


def test_minimal_request_gets_defaults():
    assert allocate(request()) == commands.Allocate(
        agent_id="a_1",
        agent_type="a",
        workflow_id="",
        priority=commands.MEDIUM,
        demand=(("cpu", 1),),
        policy=commands.WORST_FIT,
    )


def test_every_request_field_reaches_the_command():
    message = request(
        agent_type="t",
        workflow_id="w",
        priority=types_pb2.PRIORITY_CRITICAL,
        resources={"memory": 2, "gpu": 2000, "api_quota.openai": 3},
        gpu_models=["A100"],
        constraints=[
            Constraint(key="zone", operator=Constraint.OPERATOR_IN, values=["x", "y"]),
            Constraint(key="rank", operator=Constraint.OPERATOR_GT, values=["-3"]),
        ],
        count=4,
        gang=True,
        duration_ms=5,
        lease_ttl_ms=100,
        wait_ms=7,
        policy=types_pb2.POLICY_FIRST_FIT,
        reservation_id=8,
    )
    assert allocate(message) == commands.Allocate(
        agent_id="a_1",
        agent_type="t",
        workflow_id="w",
        priority=commands.CRITICAL,
        demand=(("api_quota.openai", 3), ("gpu", 2000), ("memory", 2)),
        gpu_models=("A100",),
        constraints=(
            commands.Constraint("zone", commands.IN, ("x", "y")),
            commands.Constraint("rank", commands.GT, ("-3",)),
        ),
        count=4,
        gang=True,
        duration_ms=5,
        lease_ttl_ms=100,
        wait_ms=7,
        policy=commands.FIRST_FIT,
        reservation_id=8,
    )


@pytest.mark.parametrize(
    ("agent_id", "agent_type"),
    [
        ("policy_analyzer_01", "policy_analyzer"),
        ("auditor", "auditor"),
        ("auditor_", "auditor_"),
        ("auditor_7a", "auditor_7a"),
        ("a_1_2", "a_1"),
        ("_01", "_01"),
        ("a_٣", "a_٣"),  # a non-ASCII digit
    ],
)
def test_agent_type_is_the_id_without_its_number(agent_id, agent_type):
    assert infer_agent_type(agent_id) == agent_type


IN = Constraint.OPERATOR_IN
REQUEUE = allocator_pb2.AllocateRequest.ON_PREEMPT_REQUEUE
BAD_REQUESTS = [
    (request(agent_id=""), "agent_id", "is required"),
    (request(agent_id="a\x00b"), "agent_id", "control character U+0000 at position 1"),
    (request(agent_id="a\x85"), "agent_id", "control character U+0085"),
    (request(workflow_id="\n"), "workflow_id", "control character U+000A"),
    (request(agent_type="\x7f"), "agent_type", "control character U+007F"),
    (request(agent_id="x" * 257), "agent_id", "too long (257 characters)"),
    (request(agent_id="ü" * 129), "agent_id", "too long (129 characters)"),
    (request(resources={}), "resources", "is empty"),
    (request(resources={"cpus": 1}), "resources.cpus", "'cpus' is not a valid resource kind"),
    (request(resources={"": 1}), "resources.", "'' is not a valid resource kind"),
    (
        request(resources={"cp\x1b\nu": 1}),
        "resources.cp??u",
        r"'cp\x1b\nu' is not a valid resource kind",
    ),
    (request(resources={"CPU": 1}), "resources.CPU", "'CPU' is not a valid resource kind"),
    (request(resources={"gpu.a100": 1}), "resources.gpu.a100", "gpu has no subtypes"),
    (request(resources={"disk.": 1}), "resources.disk.", "invalid subtype"),
    (request(resources={"disk.NVMe": 1}), "resources.disk.NVMe", "invalid subtype"),
    (request(resources={"cpu": 0}), "resources.cpu", "0 is not positive"),
    (request(resources={"cpu": -5}), "resources.cpu", "-5 is not positive"),
    (request(resources={"cpu": AMOUNT_MAX + 1}), "resources.cpu", "too large"),
    (request(resources={"cpu": (1 << 63) - 1}), "resources.cpu", "too large"),
    (
        request(resources={f"disk.t{n}": 1 for n in range(9)}),
        "resources",
        "too many resource kinds (9)",
    ),
    (request(resources={"gpu": 1500}), "resources.gpu", "not a valid number of GPUs"),
    (request(gpu_models=["A100"]), "gpu_models", "the request has no gpu"),
    (request(resources={"gpu": 1}, gpu_models=[""]), "gpu_models[0]", "is required"),
    (request(resources={"gpu": 1}, gpu_models=["x"] * 17), "gpu_models", "too many items (17)"),
    (request(count=-1), "count", "-1 is out of range"),
    (request(count=10_001), "count", "10001 is out of range"),
    (request(duration_ms=-1), "duration_ms", "-1 is out of range"),
    (request(duration_ms=DURATION_MS_MAX + 1), "duration_ms", "out of range"),
    (request(lease_ttl_ms=99), "lease_ttl_ms", "99 is out of range"),
    (request(wait_ms=-1), "wait_ms", "-1 is out of range"),
    (request(reservation_id=-1), "reservation_id", "-1 is negative"),
    (request(priority=9), "priority", "9 is not a valid priority"),
    (request(policy=9), "policy", "9 is not a valid policy"),
    (request(constraints=[Constraint()] * 17), "constraints", "too many items (17)"),
    (request(constraints=[Constraint(key="k")]), "constraints[0].operator", "is required"),
    (
        request(constraints=[Constraint(key="k", operator=Constraint.Operator.ValueType(77))]),
        "constraints[0].operator",
        "77 is not a valid operator",
    ),
    (
        request(constraints=[Constraint(operator=IN, values=["x"])]),
        "constraints[0].key",
        "is required",
    ),
    (
        request(constraints=[Constraint(key="k", operator=IN)]),
        "constraints[0].values",
        "has 0 items",
    ),
    (
        request(constraints=[Constraint(key="k", operator=IN, values=["x"] * 65)]),
        "constraints[0].values",
        "has 65 items",
    ),
    (
        request(
            constraints=[Constraint(key="k", operator=Constraint.OPERATOR_EXISTS, values=["x"])]
        ),
        "constraints[0].values",
        "has 1 items",
    ),
    (
        request(
            constraints=[Constraint(key="k", operator=Constraint.OPERATOR_GT, values=["3.5.1"])]
        ),
        "constraints[0].values",
        "'3.5.1' is not a valid number",
    ),
    (
        request(
            constraints=[
                Constraint(key="zone", operator=IN, values=["a", "b"]),
                Constraint(key="zone", operator=IN, values=["c"]),
            ]
        ),
        "constraints",
        "the constraints on 'zone' contradict each other",
    ),
    (request(on_preempt=9), "on_preempt", "9 is not a valid choice"),
    (request(on_preempt=REQUEUE), "on_preempt", "requires a wait time"),
    (
        request(on_preempt=REQUEUE, wait_ms=1, non_preemptible=True),
        "on_preempt",
        "reserved or non-preemptible",
    ),
    (
        request(on_preempt=REQUEUE, wait_ms=1, reservation_id=3),
        "on_preempt",
        "reserved or non-preemptible",
    ),
]


@pytest.mark.parametrize(("message", "field", "problem"), BAD_REQUESTS)
def test_invalid_request_names_its_field(message, field, problem):
    error = expect_invalid(allocate, message)
    assert error.field == field
    assert problem in error.problem


@pytest.mark.parametrize(
    ("choice", "requeue"),
    [(0, False), (allocator_pb2.AllocateRequest.ON_PREEMPT_END, False), (REQUEUE, True)],
)
def test_on_preempt_selects_requeue(choice, requeue):
    assert allocate(request(on_preempt=choice, wait_ms=1)).requeue == requeue


def test_unknown_kind_suggests_the_closest_or_lists_all():
    assert (
        expect_invalid(allocate, request(resources={"memroy": 1})).remedy == "did you mean memory?"
    )
    assert all(
        kind in expect_invalid(allocate, request(resources={"XYZ": 1})).remedy
        for kind in BASE_KINDS
    )


def test_error_does_not_repeat_a_long_value():
    for message in (request(agent_id="x" * 3_000_000), request(resources={"x" * 3_000_000: 1})):
        assert len(str(expect_invalid(allocate, message))) < 500


class HugeMapping(Mapping[str, int]):
    """A huge mapping that fails the test if any item is read."""

    def __len__(self) -> int:
        return 100_000

    def __getitem__(self, kind: str) -> int:
        raise AssertionError("looked at a kind")

    def __iter__(self) -> Iterator[str]:
        raise AssertionError("looked at the kinds")


def test_too_many_kinds_are_rejected_before_iteration():
    with pytest.raises(InvalidRequest, match=r"too many resource kinds \(100000\); use at most 8"):
        validation.vector("resources", HugeMapping(), 8, 1)


def test_batch_error_names_the_invalid_request():
    with pytest.raises(InvalidRequest) as caught:
        RequestCache(1).parse_batch([request(), request(resources={"cpu": 0})], "p")
    assert caught.value.field == "requests[1].resources.cpu"


def test_batch_has_one_to_ten_thousand_requests_and_members():
    for batch, problem in (
        ([], "is empty"),
        ([request()] * 10_001, r"too many items \(10001\)"),
        ([request(count=9_999), request(count=2)], "add up to 10001 allocations"),
    ):
        with pytest.raises(InvalidRequest, match=problem):
            RequestCache(1).parse_batch(batch, "p")
    assert len(RequestCache(1).parse_batch([request(count=9_999), request()], "p")) == 2


def test_idempotency_is_a_session_sequence_a_key_or_absent():
    idempotency = types_pb2.Idempotency
    assert requests.parse_origin("p", idempotency()) == commands.Origin("p")
    assert requests.parse_origin("p", idempotency(session=3, sequence=4)) == commands.Origin(
        "p", 3, 4
    )
    keyed = requests.parse_origin("p", idempotency(key="once"))
    assert (len(keyed.key), keyed.session, keyed.sequence) == (32, 0, 0)
    assert keyed != requests.parse_origin("p", idempotency(key="twice"))
    assert keyed.key != requests.parse_origin("another", idempotency(key="once")).key


@pytest.mark.parametrize(
    ("idempotency", "field"),
    [
        (types_pb2.Idempotency(session=3), "idempotency.sequence"),
        (types_pb2.Idempotency(sequence=3), "idempotency.session"),
        (types_pb2.Idempotency(session=-3, sequence=1), "idempotency.session"),
        (types_pb2.Idempotency(session=3, sequence=-1), "idempotency.sequence"),
        (types_pb2.Idempotency(session=3, sequence=1, key="k"), "idempotency.key"),
        (types_pb2.Idempotency(key="k" * 257), "idempotency.key"),
        (types_pb2.Idempotency(key="ü" * 129), "idempotency.key"),
    ],
)
def test_invalid_idempotency_names_its_field(idempotency, field):
    assert expect_invalid(lambda each: requests.parse_origin("p", each), idempotency).field == field


@pytest.mark.parametrize(
    ("convert", "message", "field"),
    [
        (requests.parse_renew, allocator_pb2.RenewRequest(), "allocation_id"),
        (requests.parse_renew, allocator_pb2.RenewRequest(allocation_id=-1), "allocation_id"),
        (requests.parse_renew, allocator_pb2.RenewRequest(allocation_id=1), "fencing_token"),
        (
            requests.parse_renew,
            allocator_pb2.RenewRequest(allocation_id=1, fencing_token=1),
            "agent_id",
        ),
        (
            requests.parse_renew,
            allocator_pb2.RenewRequest(
                allocation_id=1, fencing_token=1, agent_id="a", extension_ms=-1
            ),
            "extension_ms",
        ),
        (requests.parse_release, allocator_pb2.ReleaseRequest(), "allocation_id"),
        (
            requests.parse_release,
            allocator_pb2.ReleaseRequest(allocation_id=1, fencing_token=-1),
            "fencing_token",
        ),
        (requests.parse_cancel, allocator_pb2.CancelRequest(agent_id="a"), "request_id"),
        (requests.parse_cancel, allocator_pb2.CancelRequest(request_id=1), "agent_id"),
        (requests.parse_drain, fleet_pb2.DrainRequest(), "node_id"),
        (requests.parse_drain, fleet_pb2.DrainRequest(node_id="n", deadline_ms=-1), "deadline_ms"),
        (
            requests.parse_drain,
            fleet_pb2.DrainRequest(node_id="n", deadline_ms=1 << 62),
            "deadline_ms",
        ),
        (requests.parse_set_quota, quotas_pb2.SetQuotaRequest(), "agent_type"),
        (
            requests.parse_set_quota,
            quotas_pb2.SetQuotaRequest(agent_type="t", limits={"cpu": -1}),
            "limits.cpu",
        ),
    ],
)
def test_other_invalid_commands_name_their_field(convert, message, field):
    assert expect_invalid(convert, message).field == field


def reservation(**fields) -> reservations_pb2.ReserveRequest:
    valid = {"workflow_id": "w", "resources": {"cpu": 1}, "start_ms": 5, "duration_ms": 6}
    return reservations_pb2.ReserveRequest(**{**valid, **fields})


def test_reservation_is_charged_to_the_agents_type_or_the_default_quota():
    assert parse_reserve(reservation()).agent_type == "default"
    assert parse_reserve(reservation(agent_id="a_1")).agent_type == "a"
    assert parse_reserve(reservation(agent_id="a_1", agent_type="t")).agent_type == "t"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"workflow_id": ""}, "workflow_id"),
        ({"start_ms": 0}, "start_ms"),
        ({"start_ms": -5}, "start_ms"),
        ({"duration_ms": 0}, "duration_ms"),
        ({"duration_ms": -5}, "duration_ms"),
        ({"resources": {}}, "resources"),
    ],
)
def test_incomplete_reservation_is_rejected(fields, field):
    assert expect_invalid(parse_reserve, reservation(**fields)).field == field


def node(**fields) -> fleet_pb2.RegisterNodeRequest:
    return fleet_pb2.RegisterNodeRequest(**{"node_id": "n", "capacity": {"cpu": 1}, **fields})


def test_gpu_capacity_is_derived_from_devices():
    command = requests.parse_register_node(
        node(devices=["A100", "T4"], attributes={"b": "2", "a": ""})
    )
    assert command.capacity == (("cpu", 1), ("gpu", 2000))
    assert command.devices == ("A100", "T4")
    assert command.attributes == (("a", ""), ("b", "2"))
    assert requests.parse_register_node(node(capacity={"gpu": 1000}, devices=["T4"])).capacity == (
        ("gpu", 1000),
    )


def test_zero_capacity_is_dropped():
    assert requests.parse_register_node(node(capacity={"cpu": 1, "disk": 0})).capacity == (
        ("cpu", 1),
    )


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"node_id": ""}, "node_id"),
        ({"capacity": {}}, "capacity"),
        ({"capacity": {"cpu": 0}}, "capacity"),
        ({"capacity": {"cpu": -1}}, "capacity.cpu"),
        ({"capacity": {"gpu": 1000}}, "capacity.gpu"),
        ({"devices": ["T4"] * 65}, "devices"),
        ({"devices": [""]}, "devices[0]"),
        ({"devices": ["T4"], "provider": True}, "devices"),
        ({"attributes": {"": "x"}}, "attributes"),
        ({"attributes": {"k": "\x01"}}, "attributes.k"),
        ({"attributes": {f"k{n}": "" for n in range(65)}}, "attributes"),
    ],
)
def test_invalid_node_names_its_field(fields, field):
    assert expect_invalid(requests.parse_register_node, node(**fields)).field == field


def test_quota_may_forbid_a_kind_with_0():
    command = requests.parse_set_quota(
        quotas_pb2.SetQuotaRequest(agent_type="t", limits={"cpu": 0})
    )
    assert command == commands.SetQuota("t", "", (("cpu", 0),))


@pytest.mark.parametrize(
    ("node_id", "shares", "field"),
    [
        ("c", {"cpu": 1}, "measured[1].node_id"),
        ("", {"cpu": 1}, "measured[1].node_id"),
        ("a", {"cpu": 1}, "measured[1].node_id"),
        ("b", {"cpu": 1001}, "measured[1].shares.cpu"),
        ("b", {"cpu": -1}, "measured[1].shares.cpu"),
        ("b", {"cpus": 1}, "measured[1].shares.cpus"),
        ("b", {"api_quota": 1}, "measured[1].shares.api_quota"),
        ("b", {f"disk.d{n}": 1 for n in range(65)}, "measured[1].shares"),
    ],
)
def test_invalid_measurement_names_its_field(node_id, shares, field):
    valid = fleet_pb2.NodeUse(node_id="a", shares={"cpu": 1000, "memory": 0})
    heartbeat = fleet_pb2.HeartbeatRequest(node_ids=["a", "b"], measured=[valid])
    assert requests.parse_measurements(heartbeat) == {"a": {"cpu": 1000, "memory": 0}}
    heartbeat.measured.add(node_id=node_id, shares=shares)
    assert expect_invalid(requests.parse_measurements, heartbeat).field == field


def test_heartbeat_limits_the_total_number_of_shares():
    kinds = {f"disk.d{n}": 1 for n in range(11)}
    uses = [fleet_pb2.NodeUse(node_id=f"n{n}", shares=kinds) for n in range(1000)]
    heartbeat = fleet_pb2.HeartbeatRequest(node_ids=[use.node_id for use in uses], measured=uses)
    assert expect_invalid(requests.parse_measurements, heartbeat).field == "measured"
    del heartbeat.measured[900:]
    assert len(requests.parse_measurements(heartbeat)) == 900


def test_heartbeat_has_no_more_reports_than_nodes():
    heartbeat = fleet_pb2.HeartbeatRequest(
        node_ids=["a"], measured=[fleet_pb2.NodeUse(node_id="a")] * 2
    )
    assert expect_invalid(requests.parse_measurements, heartbeat).field == "measured"


def test_heartbeat_names_one_to_a_thousand_nodes():
    assert requests.parse_node_ids(["a", "b"]) == ["a", "b"]
    for values in ([], ["n"] * 1001, [""], ["\x02"]):
        with pytest.raises(InvalidRequest):
            requests.parse_node_ids(values)


def test_request_is_cached_from_its_second_use():
    cache = RequestCache(1)
    first, second, third = (cache.parse_command(request()) for _ in range(3))
    assert first == second
    assert first is not second
    assert second is third
