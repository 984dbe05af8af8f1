"""A command or a plan that overcommits a budget or forgets spending says so."""

import json
import re
from pathlib import Path

import pytest

from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.errors import InvalidRequest

pytestmark = pytest.mark.slow

DATA = "limits:\n  teams:\n    {0}: {{budgets: {{cost: 1/30d}}}}\n  agent_types:\n    etl: {{parent: {0}}}\n"


def overcommitted(text):
    """Return the rounded shortfall of each quota that the text names."""
    found = re.findall(
        r"overcommits the budget \S+ of quota (\S+) by ([\d.]+)", " ".join(text.split())
    )
    assert len(found) == len(dict(found))
    return {quota: round(float(amount)) for quota, amount in found}


def remedy(text):
    (command,) = re.findall(r"run `raftalloc (quota adjust .*?)`", " ".join(text.split()))
    return command


@pytest.fixture
def job(cli):
    """A job that commits 90 of the 100 of `lab`, beside a team with room to spare."""
    cli("node register a cpu=8 -a class=spot")
    cli("price set cpu:spot=1 cpu:ondemand=4")
    for team, amount in {"lab": 100, "rich": 9_000, "poor": 50}.items():
        cli(f"quota set {team} --budget cost={amount}/30d")
    cli("submit cpu=1 --type lab --duration 90h")
    cli("submit cpu=1 --type rich --duration 90h")


@pytest.mark.parametrize(
    ("command", "shortfalls"),
    [
        ("node register a -a class=ondemand", {"lab": 260}),
        ("price set cpu:spot=10", {"lab": 800}),
        ("price set cpu:spot=10 --effective 2020-01-01", {"lab": 800}),
        ("quota set lab --parent poor", {"poor": 40}),
        ("quota set lab --budget cost=60/30d", {"lab": 30}),
        ("quota adjust lab cost=25 --reason invoice", {"lab": 15}),
        ("price set cpu:spot=1.1", {}),
    ],
)
def test_command_names_the_budgets_that_it_overcommits(cli, replica, job, command, shortfalls):
    result = cli(command)
    assert overcommitted(result.stderr) == shortfalls
    assert "overcommits" not in result.stdout
    for unrelated in ("price set memory=1", "quota set rich cpu=4", "node register a cpu=9"):
        assert not overcommitted(cli(unrelated).stderr)
    assert replica.get_quota_usage("lab").allocations_count == 1


@pytest.mark.parametrize(
    ("text", "flags", "shortfalls"),
    [
        ("nodes: {a: {cpu: 8, attributes: {class: ondemand}}}", "--all", {"lab": 260}),
        ("prices: {rates: {'cpu:spot': 10}}", "--all", {"lab": 800}),
        ("quotas: {lab: {parent: poor}}", "", {"poor": 40}),
        (
            "prices: {rates: {'cpu:spot': 2}}\nquotas: {lab: {budgets: {cost: 200/30d}}}",
            "--all",
            {},
        ),
    ],
)
def test_plan_names_the_budgets_that_the_whole_file_overcommits(cli, job, text, flags, shortfalls):
    Path("setup.yaml").write_text(text)
    for command in ("diff", "apply --yes"):
        result = cli(f"{command} {flags} -f setup.yaml --json")
        assert overcommitted(result.stderr) == shortfalls
        assert "simulated" not in result.stderr
        assert json.loads(result.stdout)


def test_manager_logs_an_overcommitted_budget(replica, job, caplog):
    replica.update_prices({"cpu": {"spot": 10}})
    assert overcommitted(caplog.text) == {"lab": 800}


def test_simulated_price_edit_needs_a_patch(replica):
    with pytest.raises(InvalidRequest, match=r"steps\[0\].edit_prices.patch"):
        replica.what_if(WhatIfStep(edit_prices={}))


def test_rename_gives_the_command_that_carries_the_spending_over(cli, replica):
    binding = "bindings:\n  {0}: [{{role: agent, quota: {0}}}]\n  local: [{{role: admin}}]\n"
    Path("old.yaml").write_text((DATA + binding).format("data"))
    Path("new.yaml").write_text((DATA + binding).format("data_eng"))
    cli("apply --all -f old.yaml")
    cli("quota adjust data cost=0.75 --reason invoice")
    planned = remedy(cli("diff --all --prune -f new.yaml").stderr)
    assert remedy(cli("apply --all --prune -f new.yaml").stderr) == planned
    cli(planned)
    assert replica.get_quota_usage("data_eng").budgets[0].spent == 0.75


@pytest.mark.parametrize("command", ["quota delete data", "quota set data --budget none"])
@pytest.mark.parametrize(("kind", "amount"), [("cost", "0.123456"), ("memory", "1.25h")])
def test_removed_budget_says_what_is_forgotten(cli, replica, command, kind, amount):
    for team in ("data", "heir", "unused"):
        cli(f"quota set {team} --budget {kind}={'9h' if kind == 'memory' else 9}/30d")
    cli(f"quota adjust data {kind}={amount} --reason invoice")
    spent = replica.get_quota_usage("data").budgets[0].spent
    cli(remedy(cli(command).stderr).replace("NAME", "heir"))
    assert replica.get_quota_usage("heir").budgets[0].spent == spent
    assert "forgets" not in cli(command.replace("data", "unused")).stderr


def test_submit_names_the_closest_budget_to_a_type_without_a_quota(cli, replica):
    def submit(options):
        result = cli(f"submit cpu=1 --duration 1h --json {options}")
        assert json.loads(result.stdout)["granted"]
        return re.findall(r"closest quota with a budget is (\S+)", " ".join(result.stderr.split()))

    cli("node register a cpu=8")
    cli("quota set reserve")
    assert submit("--type reserch") == []
    cli("quota set research --budget cpu=100h/30d")
    cli("quota set vision --parent research")
    assert submit("--type reserch") == ["research"]
    assert submit("--type vison") == ["vision"]
    assert submit("--type reserve") == submit("") == submit("-a reserch_1") == []


def test_diff_warns_of_a_budget_that_would_stop_the_team(cli, job):
    assert overcommitted(cli("quota set lab --budget cost=60/30d --diff").stderr) == {"lab": 30}
    assert not cli("quota set lab --budget cost=200/30d --diff").stderr


def test_edit_that_leaves_no_model_warns_and_the_list_above_is_shown(cli):
    cli("quota set org --models gpt-5*")
    Path("setup.yaml").write_text("quotas: {team: {parent: org, models: [claude-*]}}")
    edit = "quota set team --parent org --models claude-*"
    for command in (f"{edit} --diff", "diff -f setup.yaml", edit):
        assert "leaves quota team no model to call" in " ".join(cli(command).stderr.split())
    assert "models of org above it: gpt-5*" in cli("quota show team").stdout
    assert "no model" not in cli("quota set team cpu=1").stderr
    assert "no model" not in cli("quota set team --models *-mini").stderr
