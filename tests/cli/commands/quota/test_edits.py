"""An edit changes only the caps that it names, through the CLI, Python and the UI."""

import asyncio
import itertools
import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftalloc import InvalidRequest, ResourceManager
from raftalloc.web import quota_editor

pytestmark = pytest.mark.slow

FLAGS = {
    "limits": "",
    "nominal": "--nominal",
    "agent_limits": "--agent-limit",
    "budgets": "--budget",
    "workflow_budgets": "--workflow-budget",
}
AMOUNTS = st.none() | st.integers(1, 9)
"""None removes the cap."""
QUOTA_CAPS = st.tuples(
    st.sampled_from(["limits", "nominal", "agent_limits"]),
    st.sampled_from(["cpu", "gpu"]),
    st.just(""),
) | st.tuples(
    st.sampled_from(["budgets", "workflow_budgets"]),
    st.sampled_from(["cost", "api_quota"]),
    st.sampled_from(["day", "month", "5h"]),
)
QUOTA_EDITS = st.tuples(
    st.sampled_from(["quota set", "quota update", "set_quota", "update_quota", "ui"]),
    QUOTA_CAPS,
    AMOUNTS,
)
RATES = st.tuples(st.sampled_from(["requests", "tokens"]), st.sampled_from(["s", "min", "day"]))
NAMES = (f"n{number}" for number in itertools.count())
on_one_replica = settings(
    max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


def budgets(replica, name):
    return {f"{each.kind}={each.budget}" for each in replica.get_quota_usage(name).budgets}


def limits(replica, name):
    usage = replica.get_quota_usage(name)
    return {kind: each.limit for kind, each in usage.items() if each.limit is not None}


@pytest.fixture
def ui(replica, run, tmp_path):
    """Change a quota's form as a function of its texts, and return the new form."""

    async def edit(name, change):
        async with ResourceManager(data_dir=str(tmp_path / "data")) as manager:
            shown = await quota_editor.describe_quota(manager.client, {"agent_type": name})
            if not change:
                return shown["form"]
            arguments = {"name": name, "version": shown["quota"].version}
            await quota_editor.apply_edit(
                manager.client, arguments | {"changes": change(shown["form"])}
            )
        return await edit(name, None)

    return lambda name, change=None: run(edit(name, change))


@on_one_replica
@given(edits=st.lists(QUOTA_EDITS, min_size=3, max_size=8))
def test_any_edits_of_a_quota_leave_the_unnamed_caps(cli, replica, ui, edits):
    name = next(NAMES)
    replica.set_quota("org", {})
    monthly = {"cost": "50/month,refuse,warn=50%"}
    replica.set_quota(name, {"cpu": 16, "gpu": 4}, parent="org", weight=2, budgets=monthly)
    expected = {
        ("limits", "cpu", ""): "16",
        ("limits", "gpu", ""): "4",
        ("budgets", "cost", "month"): monthly["cost"],
    }
    for way, cap, amount in edits:
        table, kind, period = cap
        value = f"{amount or 'none'}/{period}".removesuffix("/")
        _, comma, options = expected.pop(cap, "").partition(",")
        if amount:
            expected[cap] = value + comma + options
        if way == "ui":  # One field has all periods of a kind.
            text = " ".join(each for key, each in expected.items() if key[:2] == cap[:2])
            ui(name, lambda _, path=f"{table}/{kind}", text=text: {path: text})
        elif way.startswith("quota"):
            cli(f"{way} {name} {FLAGS[table]} {kind}={value}")
        elif table == "limits":
            getattr(replica, way)(name, {kind: amount})
        else:
            getattr(replica, way)(name, {}, **{table: {kind: value}})
        form = ui(name)
        assert (form["parent"], form["weight"]) == ("org", "2")
        assert expected == {
            (*path.split("/"), text.partition(",")[0].partition("/")[2]): text
            for path, texts in form.items()
            if "/" in path
            for text in texts.split()
        }


@on_one_replica
@given(edits=st.lists(st.tuples(st.booleans(), RATES, AMOUNTS), min_size=3, max_size=8))
def test_any_edits_of_a_rate_limit_leave_the_unnamed_rates(cli, replica, edits):
    name = next(NAMES)
    policies = {"breaker": {"probes": 7}, "adaptive": False}
    replica.set_rate_limit(
        name, requests="1000/day", burst={"requests": 500}, concurrency=8, **policies
    )
    expected, bursts = {("requests", "day"): 1000}, {("requests", "day"): 500}
    for uses_cli, rate, amount in edits:
        dimension, period = rate
        value = f"{amount or 'none'}/{period}"
        if amount:
            expected[rate] = amount
        else:
            expected.pop(rate, None)
        bursts.pop(rate, None)  # Every new count is below the burst, and so caps it.
        if uses_cli:
            cli(f"limit set {name} {dimension}={value}")
        else:
            replica.set_rate_limit(name, **{dimension: value})
        limit = replica.get_rate_limit(name)
        assert (limit.concurrency, limit.breaker["probes"], limit.adaptive) == (8, 7, False)
        assert {(each.dimension, each.rate, each.burst) for each in limit.buckets} == {
            (key[0], f"{count}/{key[1]}", bursts.get(key, count)) for key, count in expected.items()
        }


def test_none_removes_a_period_a_kind_or_everything_of_its_sort(cli, replica):
    cli(
        "quota set risk cpu=16 gpu=4 --budget cost=500/month --budget cost=30/day --budget gpu=5h/day"
    )
    cli("quota set risk gpu=none --budget cost=none/day")
    assert limits(replica, "risk") == {"cpu": 16}
    assert budgets(replica, "risk") == {"cost=500/month", "gpu=5h/day"}
    cli("quota set risk --budget cost=9/week --budget cost=none")
    assert budgets(replica, "risk") == {"cost=9/week", "gpu=5h/day"}
    cli("quota set risk none")
    assert (limits(replica, "risk"), len(budgets(replica, "risk"))) == ({}, 2)
    cli("quota set risk --budget none")
    assert not budgets(replica, "risk")
    twice = cli("quota set risk --budget cost=1/day --budget cost=2/day", exit_code=2)
    assert "twice" in twice.stderr


def test_a_budget_keeps_the_options_that_an_edit_omits(cli, replica, ui):
    cli("quota set risk --budget cost=5/day,preempt,warn=50%")
    for edit, stored in [
        ("6/day", "6/day,preempt,warn=50%"),
        ("6/day,warn=70%", "6/day,preempt,warn=70%"),
        ("6/day,refuse", "6/day,refuse,warn=70%"),
    ]:
        cli(f"quota set risk --budget cost={edit}")
        assert budgets(replica, "risk") == {f"cost={stored}"}
    assert ui("risk", lambda _: {"budgets/cost": "6/day"})["budgets/cost"] == "6/day"


def test_what_if_merges_like_quota_set(cli, replica):
    replica.register_node("box", {"cpu": 64, "memory": 64})
    cli("quota set risk memory=4")
    steps = (
        '"quota risk cpu=8" "quota risk gpu=1" "submit memory=5 -a risk_1" "submit cpu=9 -a risk_1"'
    )
    assert cli(f"what-if {steps}").stdout.count("rejected") == 2
    assert (
        "rejected" not in cli('what-if "quota risk memory=none" "submit memory=5 -a risk_1"').stdout
    )


def test_a_rate_limit_loses_only_what_none_names(cli, replica):
    cli("limit set llm requests=600/min requests=9000/day tokens=50/s concurrency=8 --breaker off")
    shown = json.loads(
        cli("limit set llm requests=none concurrency=none --breaker on --json").stdout
    )
    assert [each["dimension"] for each in shown["status"]["limit"]["rates"]] == ["tokens"]
    limit = replica.get_rate_limit("llm")
    assert (limit.concurrency, bool(limit.breaker)) == (None, True)
    assert "limit delete" in cli("limit set llm tokens=none", exit_code=2).stderr
    cli("limit set llm --fallback-percent 50")
    assert replica.set_rate_limit("llm", tokens="60/s").fallback_percent == 50
    assert replica.set_rate_limit("llm", fallback_percent=0).fallback_clients == 0


def test_each_period_has_its_own_burst(cli, replica):
    def bursts(words):
        cli(f"limit set b {words}")
        return [each.burst for each in replica.get_rate_limit("b").buckets]

    both = "requests=10/s requests=1000/day"
    assert "requests=500/day" in cli(f"limit set b {both} --burst requests=500", exit_code=2).stderr
    assert bursts(f"{both} --burst requests=500/day") == [10, 500]
    assert bursts(f"{both} --burst requests=3") == [3, 500]
    assert bursts("requests=2000/day --burst requests=700") == [3, 700]
    assert bursts("requests=20/s --burst requests=50") == [50, 700]
    assert bursts("--burst requests=none/s") == [20, 700]
    with pytest.raises(InvalidRequest, match="no rate of that period"):
        replica.set_rate_limit("b", burst={"requests": "5/min"})


@pytest.mark.parametrize(
    ("burst", "edit", "expected"),
    [
        (500, "requests=10/min", 10),
        (500, "requests=600/min", 500),
        (500, "requests=10/min --burst requests=500", 500),
        (7000, "requests=10/min", 7000),
    ],
)
def test_a_burst_within_the_count_stays_within_a_lower_one(cli, replica, burst, edit, expected):
    cli(f"limit set x requests=6000/min --burst requests={burst}")
    cli(f"limit set x {edit}")
    assert [each.burst for each in replica.get_rate_limit("x").buckets] == [expected]


@pytest.mark.parametrize("exists", [True, False])
def test_concurrent_edits_of_a_rate_limit_keep_both_caps(run, exists):
    async def scenario():
        async with ResourceManager() as manager:
            if exists:
                await manager.set_rate_limit("x", requests="600/min")
            await asyncio.gather(
                manager.set_rate_limit("x", requests="6/min"),
                manager.set_rate_limit("x", concurrency=3),
            )
            return await manager.get_rate_limit("x")

    limit = run(scenario())
    assert ([each.burst for each in limit.buckets], limit.concurrency) == ([6], 3)
