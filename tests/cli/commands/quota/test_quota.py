"""The requests and output of `raftalloc quota`, with options and with files."""

import json
from dataclasses import fields

import pytest

from raftalloc.api.quota_fields import FIELDS
from raftalloc.api.v1 import queue_pb2, quotas_pb2, usage_pb2
from raftalloc.cli.commands.quota.options import QuotaOptions
from raftalloc.cli.commands.quota.tables import KIND_COLUMNS
from raftalloc.cli.output import Exit
from raftalloc.client.model import quotas
from raftalloc.core.model.quotas.quota_spec import QuotaSpec
from raftalloc.errors import Rejected
from tests.cli.fake_edits import serve_edits


@pytest.fixture(autouse=True)
def _empty_cluster(fake_cluster):
    def only_root(request):
        if request.agent_type == "root":
            return quotas_pb2.GetQuotaUsageResponse()
        return Rejected("UNKNOWN_QUOTA", f"quota {request.agent_type} not found")

    serve_edits(fake_cluster)
    fake_cluster.respond("GetQuotaUsage", only_root)
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse())
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse())


def stub_quota(fake_cluster) -> quotas_pb2.QuotaUsage:
    kind = quotas_pb2.QuotaUsage.Kind(kind="cpu", used=1500, limited=True, limit=16_000)
    usage = quotas_pb2.QuotaUsage(agent_type="auditor", parent="team", kinds=[kind], version=7)
    usage.allowance.nominal["cpu"] = 4000
    usage.allowance.allocations_max = 5
    fake_cluster.respond("GetQuotaUsage", quotas_pb2.GetQuotaUsageResponse(quota=usage))
    fake_cluster.respond("ApplyQuotas", quotas_pb2.ApplyQuotasResponse(changed=1, index=9))
    return usage


def test_limits_are_set_and_shown_in_display_units(fake_cluster, raftalloc):
    fake_cluster.respond(
        "ListQuotas", quotas_pb2.ListQuotasResponse(quotas=[stub_quota(fake_cluster)])
    )
    assert raftalloc("quota", "set", "auditor", "cpu=16", "api_quota=0").exit_code == Exit.OK
    (node,) = fake_cluster.only_request("ApplyQuotas").nodes
    assert dict(node.limits) == {"cpu": 16_000, "api_quota": 0}
    assert (node.parent, node.version, node.HasField("weight")) == ("team", 7, False)
    assert dict(node.allowance.nominal) == {"cpu": 4000}, "omitted settings are kept"
    assert "cpu=1.5/16" in raftalloc("quota", "list").stdout


def test_each_option_changes_its_setting(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    result = raftalloc(
        *("quota", "set", "auditor", "--parent", "org", "--weight", "0", "--nominal", "memory=1.5"),
        *("--nominal", "gpu=2", "--borrowing-limit", "cpu=8", "--lending-limit", "cpu=0"),
        *("--agent-limit", "cpu=2", "--allocations", "none", "--agent-allocations", "3"),
        *("--enforcement", "soft", "--json"),
    )
    assert result.exit_code == Exit.OK, result.output
    (node,) = fake_cluster.only_request("ApplyQuotas").nodes
    spec = node.allowance
    assert (node.parent, node.HasField("weight"), node.weight) == ("org", True, 0)
    assert dict(node.limits) == {"cpu": 16_000}, "omitted limits are kept"
    assert dict(spec.nominal) == {"cpu": 4000, "memory": 1536, "gpu": 2000}
    assert [dict(each) for each in (spec.borrowing_limits, spec.lending_limits)] == [
        {"cpu": 8000},
        {"cpu": 0},
    ]
    assert dict(spec.agent_limits) == {"cpu": 2000}
    assert (spec.HasField("allocations_max"), spec.agent_allocations_max) == (False, 3)
    assert spec.soft
    assert json.loads(result.stdout)["index"] == 9


def test_every_quota_setting_has_a_file_key_and_an_option():
    named = {field.name for field in quotas_pb2.Allowance.DESCRIPTOR.fields}
    assert {spec.name for spec in FIELDS} == named
    assert {spec.attribute for spec in FIELDS} == {field.name for field in fields(QuotaSpec)}
    keys = {field.name for field in fields(QuotaOptions)}
    assert {quotas.api_name(key) for key in keys} == named
    assert {"parent", "limits", "weight", *keys} == set(quotas.KEYS)


@pytest.mark.parametrize(
    ("reclaim", "option", "warns"),
    [
        ("NONE", ("--grace", "5s"), True),
        ("NONE", ("--burst", "1.5", "--burst-for", "1h"), True),
        ("NONE", ("--grace", "none"), False),
        ("OWN", ("--grace", "5s"), False),
    ],
)
def test_grace_and_burst_warn_if_reclaim_is_off(reclaim, option, warns, fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    settings = queue_pb2.QueueSettings(
        reclaim=queue_pb2.QueueSettings.Reclaim.Value(f"RECLAIM_{reclaim}")
    )
    fake_cluster.respond("GetQueue", queue_pb2.GetQueueResponse(settings=settings))
    result = raftalloc("quota", "set", "auditor", *option)
    assert result.exit_code == Exit.OK, result.output
    assert ("reclaim is off: over-quota allocations will not be ended" in result.stdout) == warns


@pytest.mark.parametrize(("preemption", "warns"), [("NONE", True), ("LOWER_PRIORITY", False)])
def test_burst_warns_unless_preemption_ends_it(preemption, warns, fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    settings = {"reclaim": "RECLAIM_NONE", "preemption": f"PREEMPTION_{preemption}"}
    fake_cluster.respond("GetQueue", queue_pb2.GetQueueResponse(settings=settings))
    result = raftalloc("quota", "set", "auditor", "--burst", "1.5", "--burst-for", "1h")
    assert result.exit_code == Exit.OK, result.output
    assert ("will not be ended" in result.stdout) == warns


def test_new_quota_is_created_under_root(fake_cluster, raftalloc):
    fake_cluster.respond("ApplyQuotas", quotas_pb2.ApplyQuotasResponse(changed=1, index=9))
    assert raftalloc("quota", "set", "auditor", "cpu=16").exit_code == Exit.OK
    (node,) = fake_cluster.only_request("ApplyQuotas").nodes
    assert (node.parent, node.HasField("version"), node.version) == ("", True, 0)


def test_name_alone_creates_a_quota(fake_cluster, raftalloc):
    fake_cluster.respond("ApplyQuotas", quotas_pb2.ApplyQuotasResponse(changed=1, index=9))
    assert raftalloc("quota", "set", "compliance").exit_code == Exit.OK
    assert fake_cluster.only_request("ApplyQuotas").nodes[0].name == "compliance"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("auditor",), "no settings specified"),
        (("auditor", "cpu"), "'cpu' has no amount"),
        (("auditor", "--nominal", "cpu=x"), "--nominal cpu: "),
        (("auditor", "--allocations", "-1"), "'-1' is not a valid count"),
        (("auditor", "--weight", "heavy"), "weight"),
        (("auditor", "--burst", "2"), "--burst-for: is required"),
        (("auditor", "--burst", "0.5", "--burst-for", "1h"), "is less than 1"),
        (("auditor", "--budget", "cpu=1h/fortnight"), "day, week, month or a duration such as 5h"),
        (("auditor", "--nominal", "cpu=1", "--nominal", "cpu=2"), "is specified twice"),
    ],
)
def test_invalid_setting_is_a_usage_error(words, message, fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    result = raftalloc("quota", "set", *words)
    assert result.exit_code == Exit.USAGE
    assert message in result.stderr
    assert not fake_cluster.requests("ApplyQuotas")


def test_none_clears_all_limits(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    assert raftalloc("quota", "set", "auditor", "none").exit_code == Exit.OK
    assert dict(fake_cluster.only_request("ApplyQuotas").nodes[0].limits) == {}


def test_quota_in_use_is_not_deleted(fake_cluster, raftalloc):
    fake_cluster.respond("DeleteQuota", Rejected("QUOTA_IN_USE", "in use"))
    assert raftalloc("quota", "delete", "auditor").exit_code == Exit.FAILURE


TREE = """
deleted = ["old"]

[quotas.team]
nominal = {cpu = 9}
enforcement = "soft"

[quotas.auditor]
parent = "team"
limits = {cpu = 0.5}
agent_allocations_max = 3
weight = 0
"""


def stub_tree(fake_cluster):
    usage = quotas_pb2.QuotaUsage
    kind = usage.Kind(kind="cpu", used=1500, limited=True, limit=16_000, nominal=1000, borrowed=500)
    auditor = usage(agent_type="auditor", parent="root", kinds=[kind], version=7, weight=1000)
    known = [usage(agent_type="root", weight=1000), auditor]
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse(quotas=known))


def test_tree_shows_no_borrowing_without_a_nominal():
    kind = quotas_pb2.QuotaUsage.Kind(kind="cpu", used=1500, borrowed=1500)
    assert dict(KIND_COLUMNS)["BORROWED#"](kind) == "-"


def test_tree_shows_nominal_and_borrowed_amounts(fake_cluster, raftalloc):
    stub_tree(fake_cluster)
    printed = raftalloc("quota", "tree").stdout
    (row,) = [line.split() for line in printed.splitlines() if "auditor" in line]
    assert "LENT" not in printed, "an unused column is hidden"
    assert row == ["auditor", "0", "0.0%", "cpu", "1.5", "16", "1", "0.5"]


def test_file_is_diffed_and_applied_with_version_checks(fake_cluster, raftalloc, tmp_path):
    stub_tree(fake_cluster)
    fake_cluster.respond("ApplyQuotas", quotas_pb2.ApplyQuotasResponse(changed=3, index=9))
    (tmp_path / "tree.toml").write_text(TREE)
    printed = raftalloc("quota", "diff", "tree.toml").stdout
    rows = [line.split() for line in printed.splitlines()]
    assert ["auditor", "limit", "cpu", "16", "0.5"] in rows
    assert ["auditor", "parent", "root", "team"] in rows
    assert ["auditor", "weight", "1", "0"] in rows
    assert ["team", "quota", "-", "new"] in rows
    assert not fake_cluster.requests("ApplyQuotas")
    assert raftalloc("quota", "apply", "tree.toml").exit_code != Exit.OK, "not confirmed"
    assert not fake_cluster.requests("ApplyQuotas")
    assert raftalloc("quota", "apply", "tree.toml", "--yes").exit_code == Exit.OK
    request = fake_cluster.only_request("ApplyQuotas")
    assert [(n.name, n.version) for n in request.nodes] == [("team", 0), ("auditor", 7)]
    assert dict(request.nodes[1].limits) == {"cpu": 500}
    assert not request.deleted, "the cluster has no quota old"


def test_applying_an_unchanged_file_needs_no_confirmation(cli, tmp_path):
    file = tmp_path / "tree.toml"
    file.write_text("[quotas.team]\nlimits = {cpu = 4}")
    assert "1 quota changed" in cli(f"quota apply {file} --yes").stdout
    assert "no changes" in cli(f"quota apply {file}").stdout


def test_invalid_file_error_names_the_key(fake_cluster, raftalloc, tmp_path):
    for text, field in (
        ("[quotas.a]\nlimit = 3", "quotas.a.limit"),
        ("[quotas.a]\nlimits = {cpu = -1}", "tree.toml:2: quotas.a.limits.cpu: -1 is too small"),
        ("[quotas.a]\nweight = 1.2345", "tree.toml:2: quotas.a.weight: "),
        ("[quota.a]\nweight = 1", "tree.toml:1: quota: unknown key; did you mean quotas?"),
        ("deleted = 'a'", "tree.toml:1: deleted: must be a list"),
    ):
        (tmp_path / "tree.toml").write_text(text)
        rejected = raftalloc("quota", "diff", "tree.toml")
        assert rejected.exit_code != Exit.OK
        assert field in rejected.stderr


def test_cluster_toml_is_a_quota_file_too(fake_cluster, raftalloc, tmp_path):
    stub_tree(fake_cluster)
    text = (
        "[cluster]\nid = 'c'\n[limits]\nwatchers = 9\n"
        "[limits.global]\nmax_cpu_per_agent = 2\n[limits.agent_types.auditor]\nmax_cpu = 3\n"
    )
    (tmp_path / "cluster.toml").write_text(text)
    result = raftalloc("quota", "diff", "cluster.toml").stdout
    rows = [line.split() for line in result.splitlines()]
    assert ["root", "per", "agent", "cpu", "-", "2"] in rows
    assert ["auditor", "limit", "cpu", "16", "3"] in rows
    (tmp_path / "cluster.toml").write_text(text.replace("max_cpu = 3", "max_cpu = -1"))
    rejected = raftalloc("quota", "apply", "cluster.toml", "--yes")
    assert "cluster.toml:8: limits.agent_types.auditor.max_cpu: " in rejected.stderr
    (tmp_path / "cluster.toml").write_text("[cluster]\nid = 'c'\n")
    for command in ("diff", "apply"):
        result = raftalloc("quota", command, "cluster.toml")
        assert result.exit_code == Exit.OK, result.output
        assert "no changes: cluster.toml defines no quotas" in result.stdout
    assert not fake_cluster.requests("ApplyQuotas")


def test_delegate_prints_only_the_token_on_stdout(fake_cluster, raftalloc):
    fake_cluster.respond(
        "DelegateBudget", quotas_pb2.DelegateBudgetResponse(delegation_id=7, index=9)
    )
    result = raftalloc("quota", "delegate", "gpu=2h", "--agent", "auditor_1")
    assert fake_cluster.only_request("DelegateBudget").token == result.stdout.strip()
    assert "delegation 7" in result.stderr


def test_set_with_diff_changes_nothing(fake_cluster, raftalloc):
    stub_quota(fake_cluster)
    words = ("quota", "set", "auditor", "cpu=8", "--allocations", "none", "--diff")
    result = raftalloc(*words)
    assert result.exit_code == Exit.OK, result.output
    rows = [line.split() for line in result.stdout.splitlines()]
    assert ["auditor", "limit", "cpu", "16", "8"] in rows
    assert ["auditor", "allocations", "5", "-"] in rows
    assert not any("nominal" in row for row in rows), "unchanged settings are hidden"
    assert not fake_cluster.requests("ApplyQuotas")
    assert json.loads(raftalloc(*words, "--json").stdout)["nodes"][0]["version"] == 7


def test_show_lists_budget_delegations(fake_cluster, raftalloc):
    usage = stub_quota(fake_cluster)
    for delegation_id, parent_id, left in ((7, 0, 3_600_000), (9, 7, 0)):
        kind = quotas_pb2.DelegationUsage.Kind(
            kind="gpu", amount_unit_s=7_200_000, left_unit_s=left
        )
        usage.delegations.add(
            delegation_id=delegation_id,
            parent_id=parent_id,
            agent_id="boss_1",
            kinds=[kind],
            ended=bool(parent_id),
        )
    fake_cluster.respond("GetQuotaUsage", quotas_pb2.GetQuotaUsageResponse(quota=usage))
    rows = [line.split() for line in raftalloc("quota", "show", "auditor").stdout.splitlines()]
    assert ["7", "auditor", "boss_1", "gpu", "2h", "1h", "0", "-"] in rows
    assert ["9", "7", "boss_1", "gpu", "2h", "0h", "0", "ended"] in rows
