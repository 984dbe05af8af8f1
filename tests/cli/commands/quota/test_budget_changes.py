"""Commands warn when a budget starts empty or a team is shut out, and their remedies work."""

import re
from pathlib import Path

import pytest

from raftalloc import TokenUsage
from raftalloc.errors import Rejected

pytestmark = pytest.mark.slow


def spend(replica, team):
    usage = TokenUsage(input=3_000_000)
    replica.rate_limiter("llm", agent_type=team).acquire(usage=usage).settle(usage=usage)


def remedy(text):
    (command,) = re.findall(r"run `raftalloc (.*?)`", text)
    return command


def test_new_budget_names_the_adjustment_that_counts_earlier_spending(cli, replica):
    cli("limit set llm requests=600/min")
    cli("price set llm:input_tokens=10")
    for team in "lab", "other":
        cli(f"quota set {team}")
        spend(replica, team)
    assert replica.analyze_cost().total == 60
    Path("quotas.toml").write_text('[quotas.lab]\nbudgets = {cost = "20/9d"}')
    for command, spent in {
        "quota set lab --budget cost=20/month": 30,
        "quota update lab --budget cost=20/week": 30,
        "quota set lab --budget tokens.llm=9/30d": 3_000_000,
        "apply -f quotas.toml --yes": 30,
    }.items():
        cli(remedy(cli(command).stderr))
        assert replica.get_quota_usage("lab").budgets[0].spent == spent
    assert cli("quota set lab --budget cost=50/9d").stderr == ""


@pytest.mark.parametrize(
    "commands",
    [
        ["limit set llm --quota other requests=60/min"],
        ["apply --all -f limits.toml"],
        ["quota set lab --budget none"],
        ["limit set llm requests=1/s", "quota set lab --budget none", "limit delete llm"],
    ],
)
def test_command_that_shuts_a_team_out_gives_the_refusals_remedy(cli, replica, commands):
    Path("limits.toml").write_text('[rate_limits.llm.quotas.other]\nrequests = "60/min"')
    cli("price set llm:input_tokens=10")
    cli("quota set other")
    cli("quota set lab --budget cost=500/month")
    warnings = "".join(cli(each).stderr for each in commands)
    with pytest.raises(Rejected, match="no limit or budget covers this team") as caught:
        spend(replica, "lab")
    assert remedy(warnings) == remedy(caught.value.remedy)
    cli(remedy(warnings))
    spend(replica, "lab")


def test_no_warning_if_a_parents_budget_still_admits_the_team(cli):
    cli("price set llm:input_tokens=10")
    cli("quota set science --budget cost=900/month")
    cli("quota set lab --parent science --budget cost=500/month")
    assert cli("quota set lab --budget none").stderr == ""
