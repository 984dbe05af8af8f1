"""A key that is kept to some models lists only those, in each API's format."""

import importlib
import json

import pytest

from raftalloc.client.stubs.generated import QuotasService
from raftalloc.errors import Unavailable
from raftalloc.integrations.proxy.models import allowed
from tests.integrations.llm.support import PROMPT, eventually
from tools.support.mock_provider.replies import error_reply, json_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _fresh_lists(monkeypatch):
    """Keep a pause of the machine from showing an earlier list."""
    monkeypatch.setattr(allowed, "REREAD_SECONDS", WAIT_TIMEOUT_S)


def entries(*names, key="id"):
    return [{key: name} for name in names]


def serve_pages(provider, *pages):
    """Return a list, to which each request's target is added."""
    replies, targets = map(json_reply, pages), []
    provider.retrieve = lambda target: targets.append(target) or next(replies)
    return targets


def get(team, path="/v1/models", **headers):
    return team.call(path, None, "GET", **headers)


def test_list_has_the_models_that_every_quota_above_allows(team, manager, provider):
    provider.retrieve = lambda _: json_reply({"object": "list", "data": entries("a1", "a2", "b1")})

    def listed():
        return [each.id for each in team.client().models.list()]

    assert listed() == ["a1", "a2", "b1"]
    manager.set_quota(f"above-{team.name}", {}, models=["*1"])
    team.set_quota(parent=f"above-{team.name}")
    assert listed() == ["a1", "b1"]
    team.set_quota(parent=f"above-{team.name}", models=["a*"], budgets={"tokens": "1/day"})
    assert listed() == ["a1"]
    assert [get(team, f"/v1/models/{each}").status for each in ("a1", "b1")] == [200, 403]


def test_anthropics_pages_are_joined_and_no_cursor_names_a_hidden_model(team, provider):
    team.set_quota(models=["a*"])
    pages = [
        {
            "data": entries(*names),
            "has_more": "a3" not in names,
            "first_id": names[0],
            "last_id": names[-1],
        }
        for names in (["hidden1", "hidden2"], ["a1", "a2"], ["a3", "hidden3"])
    ]
    targets = serve_pages(provider, *pages)
    client = team.client(importlib.import_module("anthropic"))
    assert [each.id for each in client.models.list()] == ["a1", "a2", "a3"]
    assert targets[1:] == ["/v1/models?after_id=hidden2", "/v1/models?after_id=a2"]
    serve_pages(provider, *pages)
    assert json.loads(get(team, "/v1/models?limit=2").text) == {
        "data": entries("a1", "a2"),
        "has_more": True,
        "first_id": "a1",
        "last_id": "a2",
    }


def test_geminis_pages_are_joined(team, provider):
    team.set_quota(models=["a*"])
    first = {"models": entries("models/a1", "models/b", key="name"), "nextPageToken": "b"}
    serve_pages(provider, first, {"models": entries("models/a2", key="name")})
    shown = json.loads(get(team, "/v1beta/models").text)
    assert shown == {"models": entries("models/a1", "models/a2", key="name")}


def test_bare_list_is_filtered_and_an_unknown_format_is_withheld(team, provider):
    team.set_quota(models=["a*"])
    serve_pages(provider, entries("a1", "hidden"), {"result": ["hidden"]})
    assert json.loads(get(team).text) == entries("a1")
    response = get(team)
    assert (response.status, "hidden" in response.text) == (502, False)
    provider.retrieve = lambda _: error_reply(500, message="down")
    assert get(team).status == 500


def test_key_of_several_quotas_lists_the_models_of_any_or_of_the_named_one(team, manager, provider):
    other = f"other-{team.name}"
    team.set_quota(models=["a"])
    manager.set_quota(other, {}, models=["b"])
    manager.bind_role(team.name, "agent", quota=other)
    provider.retrieve = lambda _: json_reply({"data": entries("a", "b", "c")})
    assert json.loads(get(team).text)["data"] == entries("a", "b")
    assert json.loads(get(team, x_raftalloc_quota=other).text)["data"] == entries("b")


@pytest.mark.parametrize(("models", "shown"), [([], ["a", "b"]), (["a"], ["a"])])
def test_key_that_has_only_made_calls_lists_its_models_during_an_outage(
    team, provider, monkeypatch, outage, models, shown
):
    attempts = []

    async def fail(*_):
        attempts.append("get_balance")
        raise Unavailable("no replica answers")

    def listed(**headers):
        return json.loads(get(team, **headers).text)["data"]

    team.set_quota(models=models or "any")
    team.serve(outage=600)
    provider.retrieve = lambda _: json_reply({"data": entries("a", "b")})
    assert team.call(body=PROMPT | {"model": "a"}).status == 200
    account = team.gateway._accounts._accounts[team.token.secret]
    eventually(lambda: account._model_lists._latest, {(team.name, ""): [models] if models else []})
    monkeypatch.setattr(QuotasService, "get_balance", fail)
    assert listed() == listed(x_raftalloc_agent="unseen") == entries(*shown)
    assert get(team, x_raftalloc_quota="unseen").status == 503
    outage.append("start")
    eventually(lambda: listed() and account._error is not None)
    attempts.clear()
    assert listed() == entries(*shown)
    assert not attempts, "a listing waited for a cluster that is known to be down"
