"""A team's key in daily use: limits by model, its balance, corrections, expiry and outages."""

from contextlib import nullcontext

import pytest

from raftalloc import SyncResourceManager
from raftalloc.errors import Forbidden, Rejected
from tests.integrations.llm.support import PROMPT, eventually
from tests.integrations.proxy.support import TOKENS, balance, thousand_tokens
from tools.support.mock_provider.replies import error_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


def spent(team, manager):
    return manager.get_quota_usage(team.name).budgets[0].spent


@pytest.mark.parametrize(("subject", "other_status"), [("gpt-4o", 200), ("this key", 429)])
def test_a_429_that_names_a_model_stops_only_that_model(
    team, manager, provider, subject, other_status
):
    team.serve(wait=10)
    message = f"Rate limit reached for {subject} on tokens per min"
    replies = iter([error_reply(429, {"retry-after": "50"}, message=message)])
    provider.script = lambda: next(replies, None)
    for _ in range(2):
        assert team.call(body=PROMPT | {"model": "gpt-4o-2024-08-06"}).status == 429
    assert len(provider.paths) == 1
    assert team.call(body=PROMPT | {"model": "gpt-4o-mini"}).status == other_status


def test_the_model_chooses_the_limit(team, manager):
    manager.set_rate_limit(f"{team.name}-mini", requests="1/day")
    team.serve(model_limits=(("*-mini", f"{team.name}-mini"),))
    models = ("a-mini", "b-mini", "large")
    assert [team.call(body=PROMPT | {"model": each}).status for each in models] == [200, 429, 200]


def test_each_agent_has_its_own_rate(team, manager):
    manager.set_rate_limit(team.name, requests="1/day", quota=team.name, each_agent=True)
    agents = ("acme", "acme", "bolt")
    assert [team.call(x_raftalloc_agent=each).status for each in agents] == [200, 429, 200]


def test_a_budget_needs_no_rate_limit_even_if_others_have_one(team, manager):
    manager.delete_rate_limit(team.name)
    assert "UNKNOWN_RATE_LIMIT" in team.call().text
    team.set_quota(budgets=TOKENS)
    assert team.call().status == 200
    manager.set_rate_limit(team.name, requests="10/s", agent_id="someone_else")
    assert team.call(x_raftalloc_agent="new").status == 200


def test_a_key_holder_reads_its_balance(team, provider):
    team.set_quota(budgets=TOKENS, workflow_budgets={"tokens": 5000})
    provider.script = thousand_tokens
    for workflow in ("mine", "other"):
        team.call(x_raftalloc_workflow=workflow)
    shown = balance(team, x_raftalloc_workflow="mine")
    assert [(each["workflow"], each["spent"], each["left"]) for each in shown["budgets"]] == [
        (None, 2000, 8000),
        ("mine", 1000, 4000),
    ]
    assert shown["token_expires_at"]
    assert "error" in balance(team, authorization="Bearer " + "x" * 40)


def test_the_balance_shows_what_allocations_have_committed(team, manager):
    manager.register_node(f"{team.name}-box", {"cpu": 8})
    team.set_quota(budgets={"cpu": "10h/30d"})
    request = {"agent_type": team.name, "local": False}
    with manager.acquire({"cpu": 2}, duration="3h", **request):
        (shown,) = balance(team)["budgets"]
        assert shown["spent"] + shown["committed"] == pytest.approx(6, abs=0.01)
        assert shown["committed"] > 5
        assert shown["available"] == pytest.approx(4, abs=0.01)
        assert (shown["delegated"], shown["incomplete"], shown["runs_out_at"]) == (0, False, None)
    with manager.acquire({"cpu": 2}, **request):
        assert balance(team)["budgets"][0]["runs_out_at"]


@pytest.mark.parametrize(("excess", "is_granted"), [(0, True), (1, False)])
def test_the_available_tokens_are_the_most_that_a_call_gets(team, manager, excess, is_granted):
    team.set_quota(budgets=TOKENS)
    manager.adjust_spending(team.name, "tokens", 1000, reason="a batch job")
    assert balance(team)["budgets"][0]["available"] == 9000
    limiter = manager.rate_limiter(team.name, agent_type=team.name)
    with nullcontext() if is_granted else pytest.raises(Rejected, match="budget"):
        limiter.acquire(input_tokens=9000 + excess).settle(input_tokens=0)


def test_the_balance_includes_the_budgets_of_a_parent(team, manager, provider):
    parent = f"{team.name}-department"
    manager.set_quota(parent, {}, budgets=TOKENS, workflow_budgets={"tokens": 5000})
    team.set_quota(parent=parent)
    provider.script = thousand_tokens
    team.call()
    for headers, workflow_left in ({}, 4000), ({"x_raftalloc_workflow": "new"}, 5000):
        shown = balance(team, **headers)
        left = [(each["quota"], each["left"]) for each in shown["budgets"]]
        assert left == [(parent, 9000), (parent, workflow_left)]
        assert not shown["other_budgets_may_apply"]


def test_key_reads_the_balance_of_another_quota_only_if_it_may_view_it(team, manager):
    other = f"other-{team.name}"
    manager.set_quota(other, {}, budgets=TOKENS)
    assert balance(team, x_raftalloc_quota=other)["error"]["code"] == "UNKNOWN_QUOTA"
    manager.bind_role(team.name, "viewer", quota=other)
    assert [each["left"] for each in balance(team, x_raftalloc_quota=other)["budgets"]] == [10_000]


@pytest.mark.parametrize("rate", [{"tokens": "1000/day"}, {"requests": "1/day"}])
def test_a_refusal_gives_the_delay_and_any_output_limit_that_counted(team, provider, rate):
    team.set_limit(**rate)
    team.serve(wait=30)
    provider.script = thousand_tokens
    team.call()
    refusal = team.call()
    assert f"Please retry in {refusal.headers['retry-after']}s" in refusal.text
    assert ("max_tokens=200" in refusal.text) == ("tokens" in rate)
    assert "longer timeout" not in refusal.text


def test_spending_is_corrected_only_from_above(team, cluster, manager, provider):
    team.set_quota(budgets={"tokens": "1100/30d"})
    provider.script = thousand_tokens
    assert team.call().status == 200
    eventually(lambda: spent(team, manager), 1000)
    assert team.call().status == 400
    manager.set_quota(f"{team.name}-sub", {}, parent=team.name, budgets=TOKENS)
    manager.bind_role(f"{team.name}-admin", "quota-admin", quota=team.name)
    token = manager.issue_token(f"{team.name}-admin").secret
    with SyncResourceManager(
        endpoints=cluster.endpoints, tls=cluster.tls, token=token, timeout=WAIT_TIMEOUT_S
    ) as admin:
        with pytest.raises(Forbidden):
            admin.adjust_spending(team.name, "tokens", -500, reason="more for us")
        usage = admin.adjust_spending(f"{team.name}-sub", "tokens", 7, reason="a batch job")
    assert usage.budgets[0].spent == 7
    assert spent(team, manager) == 1000
    with pytest.raises(Rejected, match="no budget"):
        manager.adjust_spending(team.name, "cost", -1, reason="wrong kind")
    assert manager.adjust_spending(team.name, "tokens", -5000, reason="typo").budgets[0].spent == 0
    assert team.call().status == 200


def test_an_expired_token_settles_its_open_stream(team, manager, provider):
    team.set_quota(budgets={"tokens": "100000/30d"})
    team.call()  # A slow first call must not use up the short token.
    before = balance(team)["budgets"][0]["spent"]
    provider.script = provider.stalled_stream
    token = manager.issue_token(team.name, ttl=8).secret
    body = PROMPT | {"max_tokens": 64_000, "stream": True}
    assert (
        team.send("/v1/messages", body, authorization=f"Bearer {token}").getresponse().status == 200
    )
    eventually(lambda: spent(team, manager) - before, 100 + 50 + 9000 + 1)


def test_an_outage_is_ridden_out_within_the_balance_and_billed_once(
    team, manager, provider, outage
):
    team.set_quota(budgets=TOKENS)
    team.serve(outage=600, wait=5)
    provider.script = thousand_tokens
    bodies = [PROMPT | {"model": model, "max_tokens": 900} for model in ("a", "b")]
    assert [team.call(body=each).status for each in bodies] == [200, 200]
    balance(team)
    outage.append(True)
    served = 2
    while (status := team.call(body=bodies[served % 2]).status) == 200:
        served += 1
        assert served <= 10
    assert status == 503
    assert served >= 7
    outage.clear()
    eventually(lambda: spent(team, manager), served * 1000)
