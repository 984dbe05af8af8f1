"""The requests and output of `raftalloc status`, `usage` and `top`, with scripted responses."""

import json

import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    quotas_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.cli.output import Exit
from raftalloc.client.rpc.channels import Untrusted
from raftalloc.errors import Forbidden, Unavailable


def status(replica_id: str, leader: str = "n1", **fields) -> admin_pb2.StatusResponse:
    role = "leader" if replica_id == leader else "follower"
    fields.setdefault("leader_address", leader and f"{leader}:1")
    return admin_pb2.StatusResponse(
        replica_id=replica_id, role=role, leader_id=leader, cluster_id="test", **fields
    )


def test_status_shows_the_leader(fake_cluster, raftalloc):
    fake_cluster.respond("Status", status("n1", applied_index=12))
    result = raftalloc("status")
    assert result.exit_code == Exit.OK
    assert "leader" in result.stdout
    assert json.loads(raftalloc("status", "--json").stdout)["leader"] == "n1"


@pytest.mark.parametrize(
    ("third", "is_degraded"),
    [(status("n3"), False), (status("n3", without_seat=True), True), (Unavailable("x"), True)],
)
def test_strict_status_detects_lost_redundancy(fake_cluster, raftalloc, third, is_degraded):
    others = [admin_pb2.Replica(replica_id=name, address=f"{name}:1") for name in ("n2", "n3")]
    responses = iter([status("n1", replicas=others), status("n2"), third] * 2)
    fake_cluster.respond("Status", lambda _: next(responses))
    result = raftalloc("status")
    assert (result.exit_code, "2 of 3 replicas can vote" in result.stderr) == (Exit.OK, is_degraded)
    strict = raftalloc("status", "--strict", "--json")
    assert json.loads(strict.stdout)["degraded"] == is_degraded
    assert strict.exit_code == (Exit.FAILURE if is_degraded else Exit.OK)


@pytest.mark.parametrize(("old", "new"), [("legacy", "none"), ("none", "legacy")])
def test_status_takes_the_default_role_from_the_most_current_replica(
    fake_cluster, raftalloc, old, new
):
    others = [admin_pb2.Replica(replica_id="n2", address="n2:1")]
    leader = status("n1", replicas=others, applied_index=9, default_role=new)
    responses = iter([leader, status("n2", applied_index=8, default_role=old)])
    fake_cluster.respond("Status", lambda _: next(responses))
    assert ("without a binding" in raftalloc("status").stderr) == (new == "legacy")


def test_strict_status_fails_on_a_nearly_full_table(fake_cluster, raftalloc):
    table = admin_pb2.FullTable(
        name="quotas", entries_count=60_000, entries_max=65_536, remedy="delete unused quotas"
    )
    fake_cluster.respond("Status", status("n1", full_tables=[table]))
    assert raftalloc("status").exit_code == Exit.OK
    result = raftalloc("status", "--strict")
    assert "quotas is nearly full: 60,000 of 65,536" in result.stderr
    assert "delete unused quotas" in result.stderr
    assert result.exit_code == Exit.FAILURE


def test_status_without_a_leader_is_unavailable(fake_cluster, raftalloc):
    fake_cluster.respond("Status", admin_pb2.StatusResponse(replica_id="n1", role="candidate"))
    assert raftalloc("status").exit_code == Exit.UNAVAILABLE


def test_status_queries_discovered_replicas(fake_cluster, raftalloc):
    named = [admin_pb2.Replica(replica_id="n2", address="127.0.0.1:7002")]
    fake_cluster.respond("Status", status("n1", replicas=named))
    printed = json.loads(raftalloc("status", "--json").stdout)
    assert sorted(printed["replicas"]) == ["127.0.0.1:7002", "in-process"]


def test_replica_that_does_not_answer_is_down(fake_cluster, raftalloc):
    responses = iter([status("n1", replicas=[admin_pb2.Replica(address="b:1")]), Unavailable("x")])
    fake_cluster.respond("Status", lambda _: next(responses))
    result = raftalloc("status")
    assert "down" in result.stdout
    assert result.exit_code == Exit.UNAVAILABLE, "one of two is not a quorum"


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (Untrusted("b:1: it closed the connection at once"), "refuses this client: it closed"),
        (Untrusted("b:1: its certificate is not of the CA"), "but its certificate is not of"),
        (Forbidden("access denied"), "refuses this client: access denied"),
    ],
)
def test_replica_that_refuses_this_client_is_up(error, message, fake_cluster, raftalloc):
    fake_cluster.respond("Status", error)
    result = raftalloc("status")
    assert result.exit_code == Exit.UNAVAILABLE
    assert message in result.stdout
    assert "down" not in result.stdout
    assert "no leader is known" in result.stderr


def test_status_fails_on_different_digests(fake_cluster, raftalloc):
    responses = iter(
        [
            status(
                "n1",
                replicas=[admin_pb2.Replica(address="b:1")],
                content_digest="aa",
                digest_index=5,
                invariants="ok",
            ),
            status("n2", content_digest="bb", digest_index=5, invariants="ok"),
        ]
    )
    fake_cluster.respond("Status", lambda _: next(responses))
    result = raftalloc("status", "--digest")
    assert result.exit_code == Exit.FAILURE
    assert "DIVERGED" in result.stderr


def test_status_fails_on_a_violated_invariant(fake_cluster, raftalloc):
    broken = status("n1", content_digest="aa", invariants="node n-1: used 5, live sum 4")
    fake_cluster.respond("Status", broken)
    result = raftalloc("status", "--digest")
    assert result.exit_code == Exit.FAILURE
    assert "used 5, live sum 4" in result.stderr


def utilization() -> usage_pb2.UtilizationResponse:
    kind = usage_pb2.KindUtilization(
        kind="cpu", capacity=16_000, used=4000, reserved=2000, available=10_000, scale=1000
    )
    return usage_pb2.UtilizationResponse(kinds=[kind], active_allocations=3, nodes_total=2)


def test_fleet_usage_is_shown_in_display_units(fake_cluster, raftalloc):
    fake_cluster.respond("Utilization", utilization())
    printed = raftalloc("usage").stdout
    assert "25.0 %" in printed
    assert "cores" in printed


def test_top_once_prints_every_section(fake_cluster, raftalloc):
    fake_cluster.respond("Utilization", utilization())
    pending = types_pb2.Allocation(
        id=9, state=types_pb2.Allocation.STATE_WAITING, position=1, resources={"cpu": 4000}
    )
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=[pending]))
    quota = quotas_pb2.QuotaUsage(agent_type="auditor", allocations_count=1)
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse(quotas=[quota]))
    result = raftalloc("top", "--once")
    assert result.exit_code == Exit.OK, result.stderr
    for words in ("leader n1", "25.0 %", "WAITING 1", "auditor"):
        assert words in result.stdout
    view = json.loads(raftalloc("top", "--once", "--json").stdout)
    assert view["leader"] == "n1"
    assert view["usage"]["active_allocations"] == 3


def test_top_shows_replicas_without_a_leader(fake_cluster, raftalloc, monkeypatch):
    monkeypatch.setattr("raftalloc.cli.commands.cluster.top.STATUS_TIMEOUT_SECONDS", 0.1)
    for method in ("Utilization", "List", "ListQuotas"):
        fake_cluster.respond(method, Unavailable("no leader"))
    result = raftalloc("top", "--once")
    assert result.exit_code == Exit.UNAVAILABLE
    assert "n1" in result.stdout
