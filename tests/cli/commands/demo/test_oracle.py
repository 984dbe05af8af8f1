"""Each check of the demo's oracle detects its violation and passes a clean run."""

from dataclasses import replace

from raftalloc.api.v1.events_pb2 import Event
from raftalloc.cli.commands.demo import oracle
from raftalloc.cli.commands.demo.log import Log, ParsedEvent, parse_event
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.commands.demo.runner import _run_checks


def registered(
    node_id: str, capacity: dict[str, int], devices: tuple[str, ...] = ()
) -> ParsedEvent:
    detail = {"node_id": node_id, "capacity": capacity, "devices": list(devices)}
    return ParsedEvent(0, 0, "NodeRegistered", detail)


def granted(
    allocation_id: int,
    demand: dict[str, int],
    *,
    token: int = 0,
    workflow: str = "",
    suppliers: dict[str, str] | None = None,
    devices: dict[str, int] | None = None,
    agent_type: str = "auditor",
) -> ParsedEvent:
    detail = {
        "allocation_id": allocation_id,
        "token": token or allocation_id,
        "workflow_id": workflow or f"job-{allocation_id}",
        "agent_type": agent_type,
        "node_id": "n1",
        "demand": demand,
        "suppliers": [(suppliers or {}).get(kind, "n1") for kind in sorted(demand)],
        "devices": devices or {},
    }
    return ParsedEvent(0, 0, "Granted", detail)


def ended(allocation_id: int, reason: str = "RELEASED") -> ParsedEvent:
    return ParsedEvent(0, 0, "Ended", {"allocation_id": allocation_id, "reason": reason})


def answered(session: int, sequence: int) -> ParsedEvent:
    return ParsedEvent(0, 0, "Answered", {"session": session, "sequence": sequence, "key": ""})


def quota(name: str, limits: dict[str, int], parent: str = "") -> ParsedEvent:
    return ParsedEvent(0, 0, "QuotaSet", {"name": name, "parent": parent, "limits": limits})


def log(*events: ParsedEvent) -> Log:
    """One entry per event."""
    return tuple(replace(event, index=row + 1) for row, event in enumerate(events))


CLEAN = log(
    registered("n1", {"cpu": 4000}),
    granted(1, {"cpu": 3000}),
    answered(7, 1),
    ended(1),
    granted(2, {"cpu": 4000}),
    answered(7, 2),
)


def acknowledge(*grants: tuple[int, int]) -> Acknowledgements:
    acknowledged = Acknowledgements()
    for allocation_id, token in grants:
        acknowledged.asked[f"job-{allocation_id}"] = 1
        acknowledged.grants[allocation_id] = (token, f"job-{allocation_id}")
    return acknowledged


def test_clean_run_has_no_faults():
    acknowledged = acknowledge((1, 1), (2, 2))
    acknowledged.released.add(1)
    logs = {"r1": CLEAN, "r2": CLEAN}
    assert oracle.find_lost(acknowledged, logs) == []
    assert oracle.find_duplicates(acknowledged, logs) == []
    assert oracle.find_over_capacity(logs) == []
    assert oracle.find_disagreements(logs) == []


def test_grant_missing_from_one_replica_is_lost():
    logs = {"r1": CLEAN, "r2": log(*(event for event in CLEAN if event.index != 5))}
    faults = oracle.find_lost(acknowledge((1, 1), (2, 2)), logs)
    assert [(fault.replica, fault.message) for fault in faults] == [
        ("r2", "grant 2 with token 2 (job-2)")
    ]


def test_run_checks_each_log_that_differs_from_the_first():
    logs = {"r1": CLEAN, "r2": CLEAN, "r3": log(*(event for event in CLEAN if event.index != 5))}
    checks = _run_checks(acknowledge((1, 1), (2, 2)), logs)
    assert [fault.replica for fault in checks.lost] == ["r3"]


def test_grant_that_is_logged_with_another_token_is_lost():
    assert len(oracle.find_lost(acknowledge((2, 9)), {"r1": CLEAN})) == 1


def test_unlogged_release_is_lost():
    acknowledged = Acknowledgements(released={2})
    assert [fault.message for fault in oracle.find_lost(acknowledged, {"r1": CLEAN})] == [
        "release of 2"
    ]


def test_expiry_does_not_count_as_a_release():
    logs = {"r1": log(ended(1, "LEASE_EXPIRED"))}
    assert len(oracle.find_lost(Acknowledgements(released={1}), logs)) == 1


def test_queued_request_that_is_not_logged_is_lost():
    assert len(oracle.find_lost(Acknowledgements(queued={5: "job-5"}), {"r1": CLEAN})) == 1


def test_job_granted_twice_is_duplicated():
    twice = log(granted(1, {"cpu": 1}, workflow="job"), granted(2, {"cpu": 1}, workflow="job"))
    faults = oracle.find_duplicates(Acknowledgements(asked={"job": 1}), {"r1": twice})
    assert [fault.index for fault in faults] == [2]


def test_array_members_are_not_duplicates():
    twice = log(granted(1, {"cpu": 1}, workflow="job"), granted(2, {"cpu": 1}, workflow="job"))
    assert oracle.find_duplicates(Acknowledgements(asked={"job": 2}), {"r1": twice}) == []


def test_reused_allocation_id_is_a_duplicate():
    twice = log(granted(1, {"cpu": 1}, token=1), granted(1, {"cpu": 1}, token=2))
    assert len(oracle.find_duplicates(Acknowledgements(), {"r1": twice})) == 1


def test_reused_token_is_a_duplicate():
    twice = log(granted(1, {"cpu": 1}, token=4), granted(2, {"cpu": 1}, token=4))
    assert len(oracle.find_duplicates(Acknowledgements(), {"r1": twice})) == 1


def test_decreasing_token_is_reported():
    decreasing = log(granted(1, {"cpu": 1}, token=4), granted(2, {"cpu": 1}, token=3))
    assert len(oracle.find_duplicates(Acknowledgements(), {"r1": decreasing})) == 1


def test_request_applied_twice_is_a_duplicate():
    twice = log(answered(7, 1), answered(7, 1))
    assert len(oracle.find_duplicates(Acknowledgements(), {"r1": twice})) == 1


def over_capacity(*events: ParsedEvent) -> list[str]:
    return [fault.message for fault in oracle.find_over_capacity({"r1": log(*events)})]


def test_overcommitted_node_is_reported():
    messages = over_capacity(
        registered("n1", {"cpu": 4000}), granted(1, {"cpu": 3000}), granted(2, {"cpu": 1001})
    )
    assert messages == ["n1 has 4001 of cpu allocated, above its capacity of 4000"]


def test_brief_overcommitment_is_reported():
    messages = over_capacity(registered("n1", {"cpu": 1}), granted(1, {"cpu": 2}), ended(1))
    assert len(messages) == 1


def test_overcommitted_provider_is_reported():
    messages = over_capacity(
        registered("n1", {"cpu": 4000}),
        registered("llm", {"api_quota": 10}),
        granted(1, {"api_quota": 11, "cpu": 1}, suppliers={"api_quota": "llm"}),
    )
    assert messages == ["llm has 11 of api_quota allocated, above its capacity of 10"]


def test_grant_of_an_unoffered_kind_is_reported():
    assert over_capacity(registered("n1", {"cpu": 1}), granted(1, {"cache": 1})) != []


def test_grant_on_an_unknown_node_is_reported():
    assert over_capacity(granted(1, {"cpu": 1})) == [
        "cpu was allocated on unregistered supplier n1"
    ]


def test_grant_on_a_removed_node_is_reported():
    removed = ParsedEvent(0, 0, "NodeRemoved", {"node_id": "n1"})
    assert over_capacity(registered("n1", {"cpu": 9}), removed, granted(1, {"cpu": 1})) != []


def test_overcommitted_device_is_reported():
    node = registered("n1", {"cpu": 1, "gpu": 2000}, ("T4", "T4"))
    messages = over_capacity(
        node,
        granted(1, {"gpu": 600}, devices={"0": 600}),
        granted(2, {"gpu": 600}, devices={"0": 600}),
    )
    assert messages == ["n1 has 1200 units allocated on device 0"]


def test_grant_on_an_unknown_device_is_reported():
    node = registered("n1", {"gpu": 1000}, ("T4",))
    assert over_capacity(node, granted(1, {"gpu": 500}, devices={"1": 500})) == [
        "n1 has no device 1"
    ]


def test_device_shares_must_sum_to_the_gpu_demand():
    node = registered("n1", {"gpu": 1000}, ("T4",))
    assert len(over_capacity(node, granted(1, {"gpu": 500}, devices={"0": 250}))) == 1


def test_lowered_capacity_is_a_violation_only_after_another_grant():
    before = (registered("n1", {"cpu": 4}), granted(1, {"cpu": 4}), registered("n1", {"cpu": 2}))
    assert over_capacity(*before) == []
    assert len(over_capacity(*before, granted(2, {"cpu": 1}))) == 1


def test_end_of_an_inactive_allocation_is_reported():
    assert over_capacity(ended(9)) == ["allocation 9 ended but was not active"]


def test_quota_limit_covers_all_children():
    messages = over_capacity(
        registered("n1", {"cpu": 9}),
        quota("root", {}),
        quota("compliance", {"cpu": 3}, "root"),
        quota("auditor", {}, "compliance"),
        quota("analyzer", {}, "compliance"),
        granted(1, {"cpu": 2}, agent_type="auditor"),
        granted(2, {"cpu": 2}, agent_type="analyzer"),
    )
    assert messages == ["quota compliance uses 4 of cpu, above its limit of 3"]


def test_logs_that_differ_in_one_field_disagree():
    other = tuple(
        replace(event, detail={**event.detail, "token": 99}) if event.index == 5 else event
        for event in CLEAN
    )
    assert [fault.index for fault in oracle.find_disagreements({"r1": CLEAN, "r2": other})] == [5]


def test_log_that_ends_early_disagrees():
    assert len(oracle.find_disagreements({"r1": CLEAN, "r2": CLEAN[:-1]})) == 1


def test_gap_within_an_entry_is_reported():
    with_gap = (replace(CLEAN[0], sequence=0), replace(CLEAN[1], index=1, sequence=2))
    assert len(oracle.find_disagreements({"r1": with_gap})) == 1


def test_unordered_log_is_reported():
    assert len(oracle.find_disagreements({"r1": (CLEAN[1], CLEAN[0])})) >= 1


def test_api_event_is_parsed_with_its_details():
    event = Event(index=3, sequence=1, type="Ended", detail_json='{"allocation_id": 4}')
    assert parse_event(event) == ParsedEvent(3, 1, "Ended", {"allocation_id": 4})
