"""The requests and output of `submit`, `watch`, `explain` and `allocation`."""

import itertools
import json

import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    events_pb2,
    fleet_pb2,
    types_pb2,
)
from raftalloc.cli.commands.requests.tables import allocation_table
from raftalloc.cli.output import Exit, print_table
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import InvalidRequest

LIVE = types_pb2.Allocation.STATE_LIVE
WAITING = types_pb2.Allocation.STATE_WAITING
_indices = itertools.count(100)


def allocation(number: int = 7, **fields) -> types_pb2.Allocation:
    given = {
        "request_id": number,
        "state": LIVE,
        "agent_id": "auditor_01",
        "agent_type": "auditor",
        "priority": types_pb2.PRIORITY_HIGH,
        "resources": {"cpu": 4000},
        "node_id": "n-1",
        "suppliers": {"cpu": "n-1"},
        "fencing_token": 30 + number,
        **fields,
    }
    return types_pb2.Allocation(id=number, **given)


def granted(*allocations: types_pb2.Allocation) -> allocator_pb2.AllocateResponse:
    return allocator_pb2.AllocateResponse(
        granted=allocator_pb2.Granted(allocations=allocations), index=5
    )


def queued(**fields) -> allocator_pb2.AllocateResponse:
    given = {"request_id": 7, "waiting_count": 1, "position": 3, "deadline_ms": 1000, **fields}
    return allocator_pb2.AllocateResponse(queued=allocator_pb2.Queued(**given), index=5)


def event(kind: str, detail: dict) -> events_pb2.WatchResponse:
    """Build a watch response with one event at the next log index."""
    index = next(_indices)
    message = events_pb2.Event(index=index, type=kind, detail_json=json.dumps(detail))
    return events_pb2.WatchResponse(events=[message], index=index)


# submit


def test_submit_sends_every_option(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", granted(allocation(), allocation(8)))
    result = raftalloc(
        *("submit", "cpu=4", "memory=8", "api_quota=1000", "-a", "auditor_01", "-w", "wf"),
        *("-p", "Critical", "--count", "2", "--gang", "--duration", "1h", "--lease", "30s"),
        *("--wait", "5s", "-c", "zone=a,b", "-c", "generation>3", "--gpu-model", "A100"),
        *("--policy", "worst_fit", "--reservation", "9", "--key", "once", "--type", "auditor"),
    )
    assert result.exit_code == Exit.OK, result.stderr
    request = fake_cluster.only_request("Allocate")
    assert dict(request.resources) == {"cpu": 4000, "memory": 8192, "api_quota": 1_000_000}
    assert (request.agent_id, request.agent_type, request.workflow_id) == (
        "auditor_01",
        "auditor",
        "wf",
    )
    assert request.priority == types_pb2.PRIORITY_CRITICAL
    assert (request.count, request.gang) == (2, True)
    assert (request.duration_ms, request.lease_ttl_ms, request.wait_ms) == (3_600_000, 30_000, 5000)
    assert [each.key for each in request.constraints] == ["zone", "generation"]
    assert list(request.gpu_models) == ["A100"]
    assert request.policy == types_pb2.POLICY_WORST_FIT
    assert (request.reservation_id, request.idempotency.key) == (9, "once")


def test_submit_shows_the_grant(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", granted(allocation(7)))
    result = raftalloc("submit", "cpu=4")
    assert "LIVE" in result.stdout
    assert "cpu=4" in result.stdout
    assert "37" in result.stdout, "the fencing token"


@pytest.mark.parametrize("end", [{}, {"expires_ms": 9}, {"ends_ms": 9}])
def test_submit_notes_a_missing_lease_and_duration(end, fake_cluster, raftalloc):
    held = allocation(7)
    held.expires_ms, held.ends_ms = end.get("expires_ms", 0), end.get("ends_ms", 0)
    fake_cluster.respond("Allocate", granted(held))
    assert ("held until it is released" in raftalloc("submit", "cpu=4").stdout) == (not end)


def test_rejected_submit_exits_with_1_and_the_reason(fake_cluster, raftalloc):
    rejected = types_pb2.Rejection(code="NO_CAPACITY", message="no capacity", remedy="wait")
    fake_cluster.respond("Allocate", allocator_pb2.AllocateResponse(rejected=rejected))
    fake_cluster.respond("List", allocator_pb2.ListResponse())
    result = raftalloc("submit", "cpu=4")
    assert result.exit_code == Exit.FAILURE
    assert "no capacity" in result.stderr
    assert "wait" in result.stderr


def test_queued_submit_has_its_own_exit_code(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", queued())
    result = raftalloc("submit", "cpu=4", "--wait", "1m")
    assert result.exit_code == Exit.QUEUED
    assert "queued at position 3" in result.stdout


def test_submit_follow_needs_wait(fake_cluster, raftalloc):
    result = raftalloc("submit", "cpu=4", "--follow")
    assert result.exit_code == Exit.USAGE
    assert "--wait" in result.stderr


def test_submit_follow_waits_for_the_grant(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", queued())
    other = event("Granted", {"request_id": 6, "allocation_id": 6})
    ours = event("Granted", {"request_id": 7, "allocation_id": 7})
    fake_cluster.stream("Watch", [other, ours])
    fake_cluster.respond(
        "Get", lambda request: allocator_pb2.GetResponse(allocation=allocation(request.id))
    )
    result = raftalloc("submit", "cpu=4", "--wait", "1m", "--follow", "--json")
    assert result.exit_code == Exit.OK
    response = json.loads(result.stdout)
    assert [each["id"] for each in response["granted"]["allocations"]] == [7]
    assert fake_cluster.only_request("Watch").from_index == 5, "from the entry that queued it"


def test_submit_follow_waits_for_every_member(fake_cluster, raftalloc):
    first = granted(allocation(7))
    first.granted.queued.CopyFrom(queued(waiting_count=2).queued)
    fake_cluster.respond("Allocate", first)
    fake_cluster.stream(
        "Watch",
        [event("Granted", {"request_id": 7, "allocation_id": number}) for number in (7, 8, 9)],
    )
    fake_cluster.respond(
        "Get", lambda request: allocator_pb2.GetResponse(allocation=allocation(request.id))
    )
    result = raftalloc("submit", "cpu=4", "--count", "3", "--wait", "1m", "--follow", "--json")
    allocations = json.loads(result.stdout)["granted"]["allocations"]
    assert [each["id"] for each in allocations] == [7, 8, 9]


def test_submit_follow_fails_on_a_partial_grant(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", queued(waiting_count=2))
    first = event("Granted", {"request_id": 7, "allocation_id": 7})
    fake_cluster.stream(
        "Watch", [first, event("Withdrawn", {"request_id": 7, "reason": "DEADLINE"})]
    )
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=allocation(7)))
    result = raftalloc("submit", "cpu=4", "--count", "2", "--wait", "1m", "--follow", "--json")
    assert result.exit_code == Exit.FAILURE
    assert "only 1 of 2" in result.stderr
    assert [each["id"] for each in json.loads(result.stdout)["granted"]["allocations"]] == [7]


def test_ctrl_c_leaves_the_request_queued_and_suggests_cancel(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", queued())
    fake_cluster.stream("Watch", [KeyboardInterrupt()])
    words = ("submit", "cpu=4", "--wait", "1m", "--follow")
    result = raftalloc(*words)
    assert result.exit_code == Exit.INTERRUPTED
    assert "stays in the queue until" in result.stderr
    assert "raftalloc allocation cancel 7" in result.stderr
    printed = json.loads(raftalloc(*words, "--json").stdout)
    assert printed["queued"]["request_id"] == 7
    assert not fake_cluster.requests("Cancel")


def test_submit_follow_exits_with_1_when_it_is_withdrawn(fake_cluster, raftalloc):
    fake_cluster.respond("Allocate", queued(why=types_pb2.Rejection(message="no capacity")))
    fake_cluster.stream("Watch", [event("Withdrawn", {"request_id": 7, "reason": "DEADLINE"})])
    result = raftalloc("submit", "cpu=4", "--wait", "1m", "--follow")
    assert result.exit_code == Exit.FAILURE
    assert "DEADLINE" in result.stderr
    assert "no capacity" in result.stderr


def test_gang_of_one_is_rejected(fake_cluster, raftalloc):
    assert raftalloc("submit", "cpu=4", "--gang").exit_code == Exit.USAGE
    assert fake_cluster.calls == []


# watch


def test_watch_follows_until_all_have_ended(fake_cluster, raftalloc):
    fake_cluster.respond(
        "Get", lambda request: allocator_pb2.GetResponse(allocation=allocation(request.id))
    )
    fake_cluster.respond("Status", admin_pb2.StatusResponse(applied_index=40))
    fake_cluster.stream(
        "Watch",
        [
            event("Renewed", {"allocation_id": 7}),
            event("Ended", {"allocation_id": 99, "reason": "RELEASED"}),
            event("Ended", {"allocation_id": 7, "reason": "RELEASED"}),
            event("Ended", {"allocation_id": 8, "reason": "LEASE_EXPIRED"}),
        ],
    )
    result = raftalloc("watch", "7", "8", "--json")
    assert result.exit_code == Exit.OK
    lines = [json.loads(line) for line in result.stdout.splitlines()]
    assert [(line["type"], line["detail"]["allocation_id"]) for line in lines] == [
        ("Renewed", 7),
        ("Ended", 7),
        ("Ended", 8),
    ]
    assert fake_cluster.only_request("Watch").from_index == 41


def test_watch_until_granted_exits_with_1_when_it_is_withdrawn(fake_cluster, raftalloc):
    pending = allocation(7, state=WAITING, waiting_count=1)
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=pending))
    fake_cluster.stream("Watch", [event("Withdrawn", {"request_id": 7, "reason": "CANCELLED"})])
    assert raftalloc("watch", "7", "--until", "granted").exit_code == Exit.FAILURE


def test_watch_follows_the_members_of_a_pending_request(fake_cluster, raftalloc):
    pending = allocation(7, state=WAITING, waiting_count=2)
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=pending))
    fake_cluster.stream(
        "Watch",
        [
            event("Granted", {"request_id": 7, "allocation_id": 7}),
            event("Granted", {"request_id": 7, "allocation_id": 8}),
            event("Ended", {"allocation_id": 8, "reason": "RELEASED"}),
            event("Ended", {"allocation_id": 7, "reason": "RELEASED"}),
        ],
    )
    result = raftalloc("watch", "7", "--json")
    assert result.exit_code == Exit.OK
    assert len(result.stdout.splitlines()) == 4


def test_watch_of_an_ended_allocation_returns_immediately(fake_cluster, raftalloc):
    ended = allocation(7, state=types_pb2.Allocation.STATE_ENDED, end_reason="RELEASED")
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=ended))
    assert raftalloc("watch", "7").exit_code == Exit.OK
    assert raftalloc("watch", "7", "--until", "granted").exit_code == Exit.FAILURE
    assert fake_cluster.requests("Watch") == []


# explain


def explained(verdict: str) -> allocator_pb2.ExplainResponse:
    return allocator_pb2.ExplainResponse(
        verdict=allocator_pb2.ExplainResponse.Verdict.Value(f"VERDICT_{verdict}"),
        blockers=[
            allocator_pb2.Blocker(code="NO_CAPACITY", kind="cpu", asked=4000, available=1500)
        ],
        nodes_count=10,
        filtered={"state": 0, "capacity.cpu": 10},
    )


@pytest.mark.parametrize(
    ("verdict", "code"), [("FITS_NOW", 0), ("MUST_WAIT", 1), ("NEVER_FITS", 1)]
)
def test_explain_exits_with_1_unless_it_fits_now(verdict, code, fake_cluster, raftalloc):
    fake_cluster.respond("Explain", explained(verdict))
    result = raftalloc("explain", "cpu=4")
    assert result.exit_code == code
    assert "1.5" in result.stdout, "the available amount in cores"
    assert "10 by capacity.cpu" in result.stdout
    assert "by state" not in result.stdout, "a filter that excluded no node is hidden"


def test_explain_takes_a_waiting_request_or_a_hypothetical_one(fake_cluster, raftalloc):
    fake_cluster.respond("Explain", explained("MUST_WAIT"))
    raftalloc("explain", "17")
    raftalloc("explain", "cpu=4", "-p", "low")
    by_id, by_request = fake_cluster.requests("Explain")
    assert by_id.request_id == 17
    assert not by_id.HasField("request")
    assert by_request.request.resources["cpu"] == 4000
    assert by_request.request.priority == types_pb2.PRIORITY_LOW


# allocation


def test_allocations_are_listed_page_by_page_and_cut_at_the_limit(fake_cluster, raftalloc):
    def page(request):
        first = request.page_after == 0
        numbers = (1, 2) if first else (3, 4)
        return allocator_pb2.ListResponse(
            allocations=[allocation(number) for number in numbers],
            next_page_after=2 if first else 0,
        )

    fake_cluster.respond("List", page)
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())
    everything = json.loads(raftalloc("allocation", "list", "--limit", "0", "--json").stdout)
    assert [each["id"] for each in everything["allocations"]] == [1, 2, 3, 4]
    limited = json.loads(raftalloc("allocation", "list", "--limit", "3", "--json").stdout)
    assert [each["id"] for each in limited["allocations"]] == [1, 2, 3]
    assert limited["next_page_after"] == 3
    assert "the first 3" in raftalloc("allocation", "list", "--limit", "3").stdout


def test_allocations_are_filtered(fake_cluster, raftalloc):
    fake_cluster.respond("List", allocator_pb2.ListResponse())
    for state in ("waiting", "WAITING"):
        raftalloc("allocation", "list", "--agent", "a", "--node", "n", "--state", state)
        request = fake_cluster.requests("List")[-1]
        assert (request.agent_id, request.node_id, request.state) == ("a", "n", WAITING)
    assert len(fake_cluster.requests("List")) == 2


def test_error_names_the_option_in_text_and_the_field_in_json(fake_cluster, raftalloc):
    wrong = InvalidRequest("constraints[0]", "has no key", "write zone=a")
    fake_cluster.respond("Allocate", wrong)
    assert "error --constraint: has no key" in raftalloc("submit", "cpu=1", "-c", "a=b").stderr
    printed = json.loads(raftalloc("submit", "cpu=1", "-c", "a=b", "--json").stdout)
    assert printed["error"]["field"] == "constraints[0]", "the API's field name"
    rejected = " ".join(raftalloc("submit", "cpu=1", "--priority", "urgent").stderr.split())
    assert "Invalid value for '--priority' / '-p': unknown value 'urgent'" in rejected


def test_renew_extends_only_an_allocation_with_a_duration(fake_cluster, raftalloc):
    endless = types_pb2.Allocation(id=7, agent_id="auditor_01", state=LIVE)
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=endless))
    rejected = raftalloc("allocation", "renew", "7", "--extend", "30m")
    assert rejected.exit_code == Exit.USAGE
    assert "--extend: allocation 7 has no duration to extend" in rejected.stderr
    assert not fake_cluster.requests("Renew")
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=allocation(7, ends_ms=9)))
    fake_cluster.respond("Renew", allocator_pb2.RenewResponse(allocation=allocation(7)))
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())
    assert raftalloc("allocation", "renew", "7", "--extend", "30m").exit_code == Exit.OK
    assert fake_cluster.only_request("Renew").extension_ms == 1_800_000


def test_cancel_looks_up_the_owner(fake_cluster, raftalloc):
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=allocation(7)))
    fake_cluster.respond("Cancel", allocator_pb2.CancelResponse(cancelled_count=2))
    assert "2 cancelled" in raftalloc("allocation", "cancel", "7").stdout
    assert fake_cluster.only_request("Cancel").agent_id == "auditor_01"


def test_allocation_is_resized_by_its_holder(fake_cluster, raftalloc):
    held = types_pb2.Allocation(id=7, agent_id="a", fencing_token=3)
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=held))
    fake_cluster.respond("Resize", allocator_pb2.ResizeResponse(allocation=held))
    result = raftalloc("allocation", "resize", "7", "cpu=2")
    assert result.exit_code == Exit.OK, result.stderr
    sent = fake_cluster.only_request("Resize")
    assert (sent.fencing_token, dict(sent.resources)) == (3, {"cpu": 2000})


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "-"),
        ({"ends_ms": 3_600_000}, "01:00:00.000Z"),
        ({"ends_ms": 3_600_000, "preempt_ms": 60_000}, "00:01:00.000Z"),
        ({"state": WAITING, "deadline_ms": 600_000}, "00:10:00.000Z"),
        ({"state": WAITING, "deadline_ms": DURATION_MS_MAX}, "no limit"),
    ],
)
def test_until_shows_the_end_and_not_the_lease(fields, expected, capsys):
    print_table(allocation_table([allocation(expires_ms=30_000, **fields)]))
    assert capsys.readouterr().out.strip().endswith(expected)
