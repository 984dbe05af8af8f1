"""Making or renewing a team's key changes only the budgets that it names, and says so."""

import json
import re
from pathlib import Path

import pytest

from raftalloc.cli.commands.auth import calls
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.errors import Forbidden
from raftalloc.server.wiring import components

pytestmark = pytest.mark.slow

SETTINGS = (
    "cpu=8 api_quota=10000/day --weight 2 --workflow-budget cost=5 --budget cost=20/day,preempt "
    "--budget cost=500/month --budget cost=9/5h --budget tokens=1000000/month"
)


def read_quota(cli):
    quota = json.loads(cli("quota show lab --json").stdout)["quota"]
    return {key: quota[key] for key in ("parent", "weight", "kinds", "allowance")}


def test_renewal_changes_no_setting_and_keeps_the_priority_ceiling(cli, replica):
    cli("quota set org")
    cli(f"quota set lab {SETTINGS} --parent org")
    cli("auth bind lab --role agent --quota lab --max-priority low")
    quota, bindings = read_quota(cli), json.loads(cli("auth list --json").stdout)["bindings"]
    result = cli("auth token create lab --budget cost=500/month")
    assert "quota lab: unchanged" in result.stderr
    assert read_quota(cli) == quota
    assert json.loads(cli("auth list --json").stdout)["bindings"] == bindings


@pytest.mark.parametrize(
    ("budget", "after"),
    [
        ("cost=600/month", "20/day,preempt 600/month 9/5h"),
        ("cost=30/day", "30/day,preempt 500/month 9/5h"),
        ("cost=4/1h", "20/day,preempt 500/month 9/5h 4/1h"),
        ("cost=none", "none"),
    ],
)
def test_key_replaces_only_the_budget_of_its_kind_and_period(cli, replica, budget, after):
    cli(f"quota set lab {SETTINGS}")
    result = cli(f"auth token create lab --budget {budget}")
    assert f"quota lab: budget cost 20/day,preempt 500/month 9/5h -> {after}\n" in result.stderr
    assert len(result.stdout.split()) == 1


def test_first_key_reports_its_new_quota(cli, replica):
    result = cli("auth token create lab --budget cost=500/month")
    assert "quota lab: created, budget cost 500/month" in result.stderr


@pytest.mark.parametrize(
    ("binding", "option"),
    [
        ("--role agent", "--budget cost=1/month"),
        ("--role agent --quota vision", "--models gpt-5"),
        ("--role caller --quota vision", "--budget cost=1/month"),
        ("--role operator --pool gpus", "--budget cost=1/month"),
    ],
)
def test_key_is_refused_for_a_principal_that_may_spend_elsewhere(cli, replica, binding, option):
    def read_setup():
        return cli("export config").stdout, cli("auth token list").stdout

    cli("quota set vision")
    cli("pool create gpus")
    cli(f"auth bind ci {binding}")
    cli("auth bind ci-key --role agent")
    before = read_setup()
    result = cli(f"auth token create ci {option}", exit_code=2)
    assert (result.stdout, read_setup()) == ("", before)
    (name,) = re.findall(r"such\s+as\s+(\S+)", result.stderr)
    assert f"quota {name}: created" in cli(f"auth token create {name} {option}").stderr


def test_key_is_made_for_a_principal_that_only_looks_elsewhere(cli, replica):
    cli("auth bind lab --role viewer")
    keys = {cli("auth token create lab --budget cost=1/month").stdout for _ in range(2)}
    assert len(keys) == 2


def test_a_role_that_cannot_read_bindings_makes_keys(cli, replica, monkeypatch):
    def forbid(*_):
        raise Forbidden("the audit permission is missing")

    monkeypatch.setattr(calls, "fetch", forbid)
    assert "warning" not in cli("auth token create lab --budget cost=500/month").stderr
    bindings = json.loads(cli("auth list --json").stdout)["bindings"]
    assert ("lab", "caller") in [(each["principal"], each["role"]) for each in bindings]
    assert "warning" not in cli("auth token create lab").stderr
    cli("auth bind ci --role agent")
    assert "ci-key" in cli("auth token create ci --budget cost=1/month", exit_code=2).stderr


@pytest.mark.parametrize("verb", ["set", "update"])
@pytest.mark.parametrize("flag", ["--budget", "--workflow-budget"])
def test_quota_commands_keep_the_periods_that_they_do_not_name(cli, replica, verb, flag):
    cli(f"quota set lab {flag} cost=20/day {flag} cost=500/month")
    assert "budget cost: 20/day 600/month" in cli(f"quota {verb} lab {flag} cost=600/month").stdout


def read_roles(cli, principal):
    bindings = json.loads(cli(f"auth list --principal {principal} --json").stdout)["bindings"]
    return [each["role"] for each in bindings]


@pytest.mark.parametrize(("option", "role"), [("", "caller"), ("--role agent", "agent")])
def test_new_team_only_calls_unless_it_names_a_role_and_renewal_keeps_that(cli, option, role):
    for again in (option, "", f"--role {role}"):
        cli(f"auth token create lab --models gpt-5 {again}")
        assert read_roles(cli, "lab") == [role]


@pytest.mark.parametrize(
    "arguments",
    [
        "new --role agent",
        "new --models a --role viewer",
        "new --models a --role misspelt",
        "lab --models a --role agent",
    ],
)
def test_unsuitable_role_changes_nothing(cli, arguments):
    cli("auth token create lab --models gpt-5")
    before = cli("export config").stdout, cli("auth token list").stdout
    assert "--role" in cli(f"auth token create {arguments}", exit_code=2).stderr
    assert (cli("export config").stdout, cli("auth token list").stdout) == before


def test_custom_role_named_caller_keeps_its_meaning(cli):
    Path("fleet.yaml").write_text("roles: {custom: {caller: [view, allocate]}}")
    cli("apply --all -f fleet.yaml")
    cli("diff --all --exit-code -f fleet.yaml")
    roles = json.loads(cli("auth role list --json").stdout)["roles"]
    assert [each["permissions"] for each in roles if each["name"] == "caller"] == [
        ["view", "allocate"]
    ]
    cli("auth token create lab --models a", exit_code=2)
    cli("auth token create lab --models a --role caller")


def test_custom_role_cannot_widen_the_keys_of_the_built_in_one(cli):
    cli("auth token create lab --models a")
    assert "is in use" in " ".join(cli("auth role set caller allocate", exit_code=1).stderr.split())


def test_previous_rules_have_no_caller_role(request, monkeypatch):
    monkeypatch.setattr(components, "RULES_VERSION", PREVIOUS_RULES)
    cli = request.getfixturevalue("cli")
    before = cli("export config").stdout
    refusal = cli("auth token create lab --budget cost=1/month", exit_code=2).stderr
    assert "--role agent" in " ".join(refusal.split())
    cli("auth bind lab --role caller", exit_code=1)
    cli("auth role set keys call", exit_code=1)
    Path("fleet.yaml").write_text("limits: {teams: {lab: {}}}\nbindings: {lab: caller}")
    assert "rules version 14" in " ".join(
        cli("apply --all -f fleet.yaml", exit_code=2).stderr.split()
    )
    assert cli("export config").stdout == before
    for option in ("--role agent", ""):
        cli(f"auth token create lab --budget cost=1/month {option}")
