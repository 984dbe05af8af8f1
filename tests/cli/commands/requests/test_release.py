"""`raftalloc allocation release` releases by ID or filter, in batches."""

import json
from typing import Any

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.output import Exit


class FakeAllocations:
    """Serves Get, List and Apply for the `live` IDs. IDs above 5000 were never issued."""

    def __init__(self, fake_cluster: Any, live: range) -> None:
        self.live = {
            number: types_pb2.Allocation(
                id=number,
                agent_id="auditor_01",
                fencing_token=30 + number,
                state=types_pb2.Allocation.STATE_LIVE,
            )
            for number in live
        }
        for name in ("get", "list", "apply"):
            fake_cluster.respond(name.title(), getattr(self, name))

    def get(self, request: allocator_pb2.GetRequest) -> allocator_pb2.GetResponse:
        columns = allocator_pb2.AllocationColumns(id=request.ids, holding=[0] * len(request.ids))
        for row, number in enumerate(request.ids):
            if number in self.live:
                columns.others.add(row=row, allocation=self.live[number])
        return allocator_pb2.GetResponse(columns=columns)

    def list(self, request: allocator_pb2.ListRequest) -> allocator_pb2.ListResponse:
        rows = [each for number, each in self.live.items() if number > request.page_after]
        page = rows[: request.page_size]
        after = page[-1].id if len(rows) > len(page) else 0
        return allocator_pb2.ListResponse(allocations=page, next_page_after=after)

    def apply(self, request: allocator_pb2.ApplyRequest) -> allocator_pb2.ApplyResponse:
        response = allocator_pb2.ApplyResponse(index=9)
        agents = list(request.agent) or [0] * len(request.form)
        rows = zip(request.allocation_id, request.fencing_token, agents, strict=True)
        for row, (number, token, agent) in enumerate(rows):
            code = self._end(number, token, request.agents[agent])
            response.place.append(-1 if code else 0)
            if code:
                rejected = types_pb2.Rejection(code=code, message="no")
                failure = allocator_pb2.Failure(error="Rejected", message="no", rejection=rejected)
                response.others.add(row=row, failure=failure)
        return response

    def _end(self, number: int, token: int, agent: str) -> str:
        """Release an allocation. Return the rejection code, or an empty string."""
        held = self.live.get(number)
        if held is None:
            return "ALREADY_ENDED" if number <= 5000 else "UNKNOWN_ALLOCATION"
        if (held.fencing_token, held.agent_id) != (token, agent):
            return "WRONG_OWNER"
        del self.live[number]
        return ""


def test_array_is_released_in_a_few_calls(fake_cluster, raftalloc):
    fleet = FakeAllocations(fake_cluster, range(1, 2999))
    words = ("allocation", "release", *(str(number) for number in range(1, 3001)), "--yes")
    result = raftalloc(*words)
    assert result.exit_code == Exit.OK, result.stderr
    assert "2,998 released, 2 already ended" in result.stdout
    assert not fleet.live
    assert len(fake_cluster.calls) < 10
    again = raftalloc(*words)
    assert again.exit_code == Exit.OK
    assert "0 released, 3,000 already ended" in again.stdout


def test_filters_select_the_allocations_to_release(fake_cluster, raftalloc):
    fleet = FakeAllocations(fake_cluster, range(1, 1501))
    words = ("--request", "1", "--agent", "auditor_01", "--workflow", "wf")
    result = raftalloc("allocation", "release", *words, "--yes", "--json")
    assert result.exit_code == Exit.OK, result.stderr
    assert json.loads(result.stdout)["released"] == [*range(1, 1501)]
    assert not fleet.live
    request = fake_cluster.requests("List")[0]
    assert (request.request_id, request.agent_id, request.workflow_id) == (1, "auditor_01", "wf")
    assert request.state == types_pb2.Allocation.STATE_LIVE, "pending requests are kept"


def test_bulk_release_needs_confirmation(fake_cluster, raftalloc):
    fleet = FakeAllocations(fake_cluster, range(1, 12))
    result = raftalloc("allocation", "release", "--agent", "auditor_01")
    assert result.exit_code == Exit.FAILURE
    assert "Release 11 allocations?" in result.stderr
    printed = json.loads(raftalloc("allocation", "release", "--agent", "a", "--json").stdout)
    assert (printed["error"]["code"], printed["error"]["remedy"]) == ("NOT_CONFIRMED", "add --yes")
    assert len(fleet.live) == 11
    assert raftalloc("allocation", "release", *map(str, range(1, 11))).exit_code == Exit.OK


def test_owner_and_token_are_looked_up_unless_given(fake_cluster, raftalloc):
    FakeAllocations(fake_cluster, range(7, 8))
    assert raftalloc("allocation", "release", "7").exit_code == Exit.OK
    rejected = raftalloc("allocation", "release", "6000")
    assert rejected.exit_code == Exit.FAILURE
    assert rejected.stdout == ""
    lookups = len(fake_cluster.requests("Get"))
    raftalloc("allocation", "release", "7", "--agent", "b", "--token", "1")
    looked_up, _, given = fake_cluster.requests("Apply")
    assert (looked_up.agents, looked_up.fencing_token) == (["auditor_01"], [37])
    assert (given.agents, given.fencing_token) == (["b"], [1])
    assert len(fake_cluster.requests("Get")) == lookups


def test_partial_failure_is_reported(fake_cluster, raftalloc):
    FakeAllocations(fake_cluster, range(1, 3))
    result = raftalloc("allocation", "release", "1", "2", "6000")
    assert result.exit_code == Exit.FAILURE
    assert "2 released, 1 failed" in result.stdout
    assert "6000" in result.stderr
    printed = json.loads(raftalloc("allocation", "release", "1", "6000", "--json").stdout)
    assert printed["over"] == [1]
    assert [(each["id"], each["code"]) for each in printed["failed"]] == [
        (6000, "UNKNOWN_ALLOCATION")
    ]


def test_pending_request_error_suggests_cancel(fake_cluster, raftalloc):
    fleet = FakeAllocations(fake_cluster, range(7, 8))
    fleet.live[7].state = types_pb2.Allocation.STATE_WAITING
    result = raftalloc("allocation", "release", "7")
    assert result.exit_code == Exit.USAGE
    assert "raftalloc allocation cancel 7" in result.stderr
    assert not fake_cluster.requests("Apply")


@pytest.mark.parametrize(
    "words", [(), ("7", "--request", "3"), ("7", "8", "--token", "1"), ("-a", "x", "--token", "1")]
)
def test_ambiguous_selection_is_a_usage_error(words, fake_cluster, raftalloc):
    assert raftalloc("allocation", "release", *words).exit_code == Exit.USAGE
    assert fake_cluster.calls == []
