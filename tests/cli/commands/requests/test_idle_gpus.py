"""Listing idle GPUs, their timeout, and termination with a grace period."""

import json

from raftalloc.api.v1 import fleet_pb2


def test_idle_allocations_are_listed_and_shown(cli, replica):
    cli("node register n cpu=8 --gpu T4:3")
    ids = [
        json.loads(cli("submit gpu=1 --json").stdout)["granted"]["allocations"][0]["id"]
        for _ in range(3)
    ]
    cli("submit cpu=99 --wait 1h", exit_code=1)
    report = {"node_id": "n", "idle_ms": [3_600_000, 0, -1]}
    request = fleet_pb2.HeartbeatRequest(node_ids=["n"], measured=[report])
    replica.run(replica.asynchronous.client.fleet.heartbeat(request))
    header, row = cli("allocation list --idle 1ms").stdout.splitlines()
    assert (header.split()[-1], row.split()[0]) == ("IDLE", str(ids[0]))
    assert json.loads(cli("allocation list --idle 10m --json").stdout)["allocations"] == []
    assert "GPUs idle no" in " ".join(cli(f"allocation show {ids[1]}").stdout.split())
    assert "not measured" in cli(f"allocation show {ids[2]}").stdout


def test_timeout_is_at_least_a_minute_and_can_be_cleared(cli):
    assert "use at least 1m" in cli("quota set lab --gpu-idle-timeout 59s", exit_code=2).stderr
    assert "GPU idle timeout: 30m" in cli("quota set lab --gpu-idle-timeout 30m").stdout
    assert "idle" not in cli("quota set lab --gpu-idle-timeout none").stdout


def test_holder_and_history_keep_the_reason_of_a_gentle_termination(cli, replica):
    cli("node register n cpu=8")
    with replica.acquire(resources={"cpu": 1}, agent_id="a") as held:
        reply = cli(f"allocation terminate {held.id} --reason swap --grace 5m").stdout
        assert "has a notice, and ends by" in reply
        held.wait_preempting()
        assert held.preempt_reason == "swap (local)"
    shown = " ".join(cli(f"allocation show {held.id}").stdout.split())
    assert "ENDED RELEASED" in shown
    assert "reason given swap" in shown
