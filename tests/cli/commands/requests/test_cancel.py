"""`raftalloc allocation cancel` cancels every pending request of a workflow or agent."""

import json

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.output import Exit
from raftalloc.errors import Rejected


def test_only_the_workflows_pending_requests_are_cancelled(cli):
    cli("node register box cpu=1")
    cli("submit cpu=1 -w sweep")
    for options in ("-w sweep --count 2", "-w sweep -a trial-2", "-w other"):
        cli(f"submit cpu=1 --wait 1h {options}", exit_code=7)
    result = json.loads(cli("allocation cancel -w sweep --json").stdout)
    assert int(result["cancelled_count"]) == 3
    left = json.loads(cli("allocation list --json").stdout)["allocations"]
    assert [each["workflow_id"] for each in left] == ["sweep", "other"]


def test_only_the_agents_pending_requests_are_cancelled(cli):
    cli("node register box cpu=1")
    cli("submit cpu=1 -a ana")
    for options in ("-a ana", "-a ana -w sweep", "-a bo"):
        cli(f"submit cpu=1 --wait 1h {options}", exit_code=7)
    assert cli("allocation cancel --agent ana").stdout == "2 cancelled\n"
    left = json.loads(cli("allocation list --json").stdout)["allocations"]
    assert [(each["agent_id"], each["state"]) for each in left] == [
        ("ana", "LIVE"),
        ("bo", "WAITING"),
    ]
    shown = cli(f"allocation show {left[0]['id']}").stdout
    assert ["principal", "local"] in [line.split() for line in shown.splitlines()]


@pytest.mark.parametrize(("code", "succeeds"), [("NOT_WAITING", True), ("WRONG_OWNER", False)])
def test_rejection_does_not_stop_the_other_cancellations(fake_cluster, raftalloc, code, succeeds):
    def cancel(request):
        if request.request_id == 2:
            raise Rejected(code, "request 2")
        return allocator_pb2.CancelResponse(cancelled_count=1)

    pending = [types_pb2.Allocation(id=each, request_id=each, agent_id="a") for each in (1, 2, 3)]
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=pending))
    fake_cluster.respond("Cancel", cancel)
    result = raftalloc("allocation", "cancel", "--workflow", "sweep")
    assert [each.request_id for each in fake_cluster.requests("Cancel")] == [3, 2, 1]
    assert result.stdout == "2 cancelled\n"
    assert (result.exit_code == 0) == succeeds


@pytest.mark.parametrize("words", [(), ("7", "-w", "sweep"), ("-w", ""), ("-a", "")])
def test_ambiguous_selection_is_a_usage_error(words, fake_cluster, raftalloc):
    assert raftalloc("allocation", "cancel", *words).exit_code == Exit.USAGE
    assert fake_cluster.calls == []
