"""`raftalloc usage` for the fleet and for quota subtrees, now and in the past."""

import json

import pytest

from raftalloc.api.v1 import quotas_pb2, usage_pb2
from raftalloc.cli.output import Exit
from raftalloc.errors import Rejected

Usage = quotas_pb2.QuotaUsage


def quota_tree() -> quotas_pb2.ListQuotasResponse:
    cpu = Usage.Kind(kind="cpu", used=3000, limited=True, limit=8000, nominal=2000, borrowed=1000)
    team = Usage(agent_type="team", parent="root", kinds=[cpu], allocations_count=3, weight=1000)
    team.allowance.allocations_max = 9
    child = Usage(
        agent_type="auditor",
        parent="team",
        kinds=[Usage.Kind(kind="cpu", used=3000)],
        implicit=True,
    )
    child.allowance.soft = True
    held = quotas_pb2.AgentUsage.Kind(kind="cpu", used=2000, limited=True, limit=2500)
    agent = quotas_pb2.AgentUsage(
        agent_id="auditor_1", quota="auditor", kinds=[held], allocations_count=2, allocations_max=4
    )
    # Quotas are listed in creation order, so a child can precede its parent.
    return quotas_pb2.ListQuotasResponse(
        quotas=[child, team], index=7, agents=[agent], agents_left_out=5
    )


def rows(text: str) -> list[list[str]]:
    return [line.split() for line in text.splitlines() if line.strip()]


def test_quota_usage_shows_its_subtree(fake_cluster, raftalloc):
    fake_cluster.respond("ListQuotas", quota_tree())
    result = raftalloc("usage", "team")
    assert result.exit_code == Exit.OK, result.output
    request = fake_cluster.only_request("ListQuotas")
    assert (request.under, request.with_implicit, request.with_agents) == ("team", True, False)
    table = rows(result.stdout)
    assert table.index(["team", "3/9", "0.0%", "cpu", "3", "8", "2", "1"]) < table.index(
        ["auditor", "(implicit,", "soft)", "0", "0.0%", "cpu", "3", "none", "-", "-"]
    )
    assert not fake_cluster.requests("Utilization")


def test_agents_are_listed_under_their_quota(fake_cluster, raftalloc):
    fake_cluster.respond("ListQuotas", quota_tree())
    result = raftalloc("usage", "team", "--agents")
    assert fake_cluster.only_request("ListQuotas").with_agents
    assert ["@", "auditor_1", "2/4", "cpu", "2", "2.5", "-", "-"] in rows(result.stdout)
    assert "5 more agents" in result.stdout


def test_index_selects_past_usage(fake_cluster, raftalloc):
    fake_cluster.respond("ListQuotas", quota_tree())
    result = raftalloc("usage", "team", "--index", "42", "--json")
    assert fake_cluster.only_request("ListQuotas").at_index == 42
    assert [quota["agent_type"] for quota in json.loads(result.stdout)["quotas"]] == [
        "auditor",
        "team",
    ]
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse())
    assert raftalloc("usage", "--index", "41").exit_code == Exit.OK
    assert fake_cluster.only_request("Utilization").at_index == 41


@pytest.mark.parametrize("words", [("usage", "of", "team"), ("usage", "--json", "team")])
def test_of_keyword_and_option_order_are_optional(words, fake_cluster, raftalloc):
    fake_cluster.respond("ListQuotas", quota_tree())
    assert raftalloc(*words).exit_code == Exit.OK
    assert fake_cluster.only_request("ListQuotas").under == "team"


def test_agents_option_requires_a_quota(fake_cluster, raftalloc):
    result = raftalloc("usage", "--agents")
    assert result.exit_code == Exit.USAGE
    assert "root" in result.stderr


def test_zero_weight_is_shown_as_last(fake_cluster, raftalloc):
    quota = Usage(agent_type="x", parent="root", weight=0, share_millionths=(1 << 63) - 1)
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse(quotas=[quota]))
    assert ["x", "0", "last", "-", "-", "-"] in rows(raftalloc("usage", "x").stdout)


def test_entitlement_is_shown_beside_usage(fake_cluster, raftalloc):
    tree = quota_tree()
    tree.quotas[1].kinds[0].entitled, tree.quotas[1].kinds[0].entitlement = True, 4500
    fake_cluster.respond("ListQuotas", tree)
    result = raftalloc("usage", "team")
    assert fake_cluster.only_request("ListQuotas").with_entitlements
    assert "ENTITLED" in result.stdout
    assert ["team", "3/9", "0.0%", "cpu", "3", "8", "2", "1", "4.5"] in rows(result.stdout)


def test_quota_over_its_limit_is_marked(fake_cluster, raftalloc):
    over = Usage.Kind(
        kind="cpu", used=3000, limited=True, limit=2000, bounded=True, available=-1000
    )
    borrower = Usage.Kind(
        kind="cpu", used=3000, nominal=2000, borrowed=1000, bounded=True, available=-500
    )
    at_limit = Usage.Kind(kind="cpu", used=2000, limited=True, limit=2000, bounded=True)
    quotas = [
        Usage(agent_type=name, parent="root")
        for name in ("limited", "ruled", "counted", "free", "just")
    ]
    for quota, kind in zip(quotas, (over, borrower, at_limit, borrower, at_limit), strict=True):
        quota.kinds.append(kind)
    quotas[1].allowance.borrowing_limits["cpu"] = 500
    quotas[3].allowance.nominal["cpu"] = 2000  # Only an ancestor is over its limit.
    quotas[2].allowance.allocations_max = 1
    quotas[2].allocations_count = 2
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse(quotas=quotas))
    printed = rows(raftalloc("usage", "root").stdout)
    assert [row[0] for row in printed if row[1] == "(over)"] == ["limited", "ruled", "counted"]


def test_burst_and_preemption_deadlines_are_shown(fake_cluster, raftalloc):
    quotas = [
        Usage(agent_type="bursting", parent="root", burst_until_ms=60_000),
        Usage(agent_type="lowered", parent="root", overrun_ms=90_000),
    ]
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse(quotas=quotas))
    printed = raftalloc("quota", "tree").stdout
    assert "bursting (bursts until 1970-01-01 00:01:00.000Z)" in printed
    assert "lowered (preemption starts at 1970-01-01 00:01:30.000Z)" in printed


@pytest.mark.parametrize(("name", "is_typo"), [("reprot", True), ("research", False)])
def test_unknown_quota_suggests_report_only_for_a_similar_name(
    fake_cluster, raftalloc, name, is_typo
):
    error = Rejected("UNKNOWN_QUOTA", f"quota {name} not found", field="under", remedy="create it")
    fake_cluster.respond("ListQuotas", error)
    result = raftalloc("usage", name)
    assert result.exit_code == Exit.FAILURE
    assert f"quota {name} not found" in result.stderr
    assert "under:" not in result.stderr
    assert ("Did you mean `usage report`?" in result.stderr) == is_typo


def test_existing_quota_with_a_name_like_report_is_shown(fake_cluster, raftalloc):
    fake_cluster.respond("ListQuotas", quota_tree())
    assert raftalloc("usage", "reports").exit_code == Exit.OK
    assert fake_cluster.only_request("ListQuotas").under == "reports"
