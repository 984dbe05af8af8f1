"""`--workflow-from` bills each call to its end user."""

import hashlib
import json

import anthropic
import pytest
from yarl import URL

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.proxy.options import parse_workflow_source
from raftalloc.integrations.proxy.upstreams import Upstream
from tests.integrations.llm.support import PROMPT, create, eventually
from tools.support.mock_provider.replies import json_reply

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def digest(text):
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def test_user_comes_from_the_first_field_that_names_one(team, provider, log):
    team.serve(workflow_from="user", call_log=log.writer)
    cases = [
        ({"safety_identifier": "a", "user": "x", "metadata": {"user_id": "x"}}, "a"),
        ({"safety_identifier": None, "user": "b", "metadata": {"user_id": "x"}}, "b"),
        ({"user": 42}, "42"),
        ({"user": {}, "metadata": "x"}, "header"),
        *(({"user": each}, digest(each)) for each in ("x" * 257, "a\nb", "\ud800")),
    ]
    for fields, _ in cases:
        assert team.call(body=PROMPT | fields, x_raftalloc_workflow="header").status == 200
        assert json.loads(provider.last_request[2]) == PROMPT | fields
    create(team.client(anthropic), metadata={"user_id": "c"})
    team.call()
    names = [*(name for _, name in cases), "c"]
    assert [each["workflow"] for each in log.wait(len(names) + 1)] == [*names, None]
    eventually(lambda: {each.group for each in team.cost("workflow").groups}, {*names, "(none)"})


def test_each_user_in_a_header_has_a_budget_and_a_balance(team, provider, log):
    team.set_quota(workflow_budgets={"cost": "1/30d"})
    team.serve(workflow_from="header:X-User", call_log=log.writer)
    usage = {"prompt_tokens": 0, "completion_tokens": 100_000}
    provider.script = lambda: json_reply({"usage": usage})

    def call(name):
        return team.call(body=PROMPT | {"user": "body"}, x_user=name, x_raftalloc_workflow="other")

    assert call("ann").status == 200
    team.expect_cost(1.5)
    assert "BUDGET_EXCEEDED" in call("ann").text
    assert [call(name).status for name in ("bob", team.token.secret)] == [200, 200]
    balance = json.loads(team.call("/-/balance", None, "GET", prefix="", x_user="ann").text)
    assert [(each["workflow"], each["spent"]) for each in balance["budgets"]] == [("ann", 1.5)]
    workflows = [each["workflow"] for each in log.wait(4)]
    assert workflows == ["ann", "ann", "bob", digest(team.token.secret)]


@pytest.mark.parametrize(
    "text",
    ["", "users", "header:", "header:a b", "header:Authorization", "header:X-Goog-Api-Key",
     "header:Cookie", "header:X-Key", "header:X-Raftalloc-User"],
)  # fmt: skip
def test_invalid_source_is_refused(text):
    upstream = Upstream("llm", URL("http://127.0.0.1"), key_header="x-key")
    with pytest.raises(InvalidRequest, match="workflow_from"):
        parse_workflow_source(text, [upstream])
