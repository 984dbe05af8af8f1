"""`raftalloc quota rule`: adding, removing, listing and trying adjustment rules."""

import json
from typing import TYPE_CHECKING

from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli.output import Exit
from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.errors import InvalidRequest, Rejected
from tests.cli.fake_edits import serve_edits
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run

BUSY = "waits>5m, fleet<70%: limit+50%, for=10m"


def stub_quota(fake_cluster) -> quotas_pb2.QuotaUsage:
    """A quota with a rule in force, and another that is due."""
    kind = quotas_pb2.QuotaUsage.Kind(
        kind="cpu", used=5000, limited=True, limit=4000, limit_now=6000
    )
    usage = quotas_pb2.QuotaUsage(agent_type="risk", parent="org", kinds=[kind], version=7)
    for name, text in (("busy", BUSY), ("idle", "fleet<9%: limit-50%")):
        usage.allowance.adjustments.append(parse_adjustment(name, text, field=name))
    usage.adjusted.add(name="busy", steps=2, until_ms=1_000_000, fired_ms=400_000)
    usage.adjusted.add(name="idle", due_ms=2_000_000)
    fake_cluster.respond("GetQuotaUsage", quotas_pb2.GetQuotaUsageResponse(quota=usage))
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse(quotas=[usage]))
    fake_cluster.respond("ApplyQuotas", quotas_pb2.ApplyQuotasResponse(changed=1, index=9))
    serve_edits(fake_cluster)
    return usage


def test_add_replaces_only_the_rule_of_the_same_name(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    result = raftalloc("quota", "rule", "add", "risk", "busy", "waits>1m: limit+20%")
    assert result.exit_code == Exit.OK, result.output
    (node,) = fake_cluster.only_request("ApplyQuotas").nodes
    assert [(rule.name, rule.by) for rule in node.allowance.adjustments] == [
        ("idle", -500),
        ("busy", 200),
    ]
    assert (node.parent, node.version, dict(node.limits)) == ("org", 7, {"cpu": 4000}), (
        "the configured limit, not the adjusted one"
    )


def test_remove_deletes_a_rule_and_rejects_an_unknown_name(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    assert raftalloc("quota", "rule", "remove", "risk", "busy").exit_code == Exit.OK
    (node,) = fake_cluster.only_request("ApplyQuotas").nodes
    assert [rule.name for rule in node.allowance.adjustments] == ["idle"]
    missing = raftalloc("quota", "rule", "remove", "risk", "lazy")
    assert missing.exit_code == Exit.USAGE
    assert "use one of busy, idle" in missing.stderr


def test_list_shows_active_adjustments(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    listed = raftalloc("quota", "rule", "list").stdout
    assert "2 steps until 1970-01-01 00:16:40.000Z" in listed
    assert BUSY in listed
    assert "6 (set: 4)" in raftalloc("quota", "show", "risk").stdout
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse())
    assert "no rules found" in raftalloc("quota", "rule", "list").stdout


def test_malformed_rule_is_not_sent(fake_cluster, raftalloc):
    result = raftalloc("quota", "rule", "add", "risk", "busy", "waits>1m")
    assert result.exit_code == Exit.USAGE
    assert "for example, waits>5m, fleet<70%: nominal+20%, for=10m" in result.stderr
    assert not fake_cluster.requests("EditQuota")


def test_server_error_names_the_rule_field(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    at = "nodes[0].allowance.adjustments[2].target"
    fake_cluster.respond(
        "ApplyQuotas", InvalidRequest(at, "there is no nominal to change", "set one")
    )
    rejected = raftalloc("quota", "rule", "add", "risk", "more", "waits>1m: nominal+20%")
    assert "error rule.target: there is no nominal to change" in rejected.stderr


def test_try_replays_a_data_directory(run: Run, tmp_path: Path, raftalloc):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport, cpu=4_000)
            limited = quotas_pb2.SetQuotaRequest(agent_type="risk", limits={"cpu": 2_000})
            await call_rpc(transport, "Quotas/SetQuota", limited)
            for number in range(2):
                request = allocate_request(
                    agent_id=f"risk_{number}", resources={"cpu": 2_000}, wait_ms=3_600_000
                )
                await call_rpc(transport, "Allocator/Allocate", request)

    run(scenario())
    words = ("quota", "rule", "try", "risk", "waiting>1: limit+100%")
    directory = ("--directory", str(tmp_path / "data"))
    report = json.loads(raftalloc(*words, *directory, "--json").stdout)["quota"]
    assert (report["lived"]["granted"], report["other"]["granted"]) == (1, 2)
    text_result = raftalloc(*words, *directory)
    assert text_result.exit_code == Exit.OK, text_result.output
    assert "it would have fired 1 time" in text_result.stdout
    assert "limit cpu 2 -> 4" in text_result.stdout
    assert "waiting 1" in text_result.stdout
    missing = raftalloc(*words[:3], "nonesuch", *words[4:], *directory)
    assert missing.exit_code == Exit.FAILURE
    assert "quota nonesuch does not exist in this log" in missing.stderr


def test_try_rejects_an_unknown_quota(fake_cluster, raftalloc):
    fake_cluster.respond("GetQuotaUsage", Rejected("UNKNOWN_QUOTA", "there is no quota nonesuch"))
    missing = raftalloc("quota", "rule", "try", "nonesuch", BUSY)
    assert missing.exit_code == Exit.FAILURE
    assert "there is no quota nonesuch" in missing.stderr
    assert not fake_cluster.requests("ReadBlocks"), "the log is not read"
