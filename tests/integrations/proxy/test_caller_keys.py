"""An outsider's key makes calls, and learns nothing of the quotas above it."""

import json
import re
import shlex
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from raftalloc.cli.main import app
from tests.integrations.llm.support import PROMPT, eventually
from tests.integrations.proxy.support import balance, thousand_tokens
from tools.support.mock_provider.replies import json_reply

pytestmark = pytest.mark.slow

ABOVE = "company"
FIGURE = 7_654_321


@pytest.fixture
def cli(cluster):
    def invoke(line, exit_code=0, **options):
        arguments = [
            *shlex.split(line),
            "--config",
            str(cluster.directory / "group.toml"),
            "--timeout",
            "60s",
        ]
        result = CliRunner().invoke(app, arguments, catch_exceptions=False, **options)
        assert result.exit_code == exit_code, result.output
        return result

    return invoke


@pytest.fixture
def customer(team, manager, cli):
    """Make `team` call with a key from `token create`, under a quota that has a budget."""
    team.above = f"{ABOVE}-{team.name}"
    team.key_name = f"acme-{team.name}"
    manager.set_quota(team.above, {}, budgets={"tokens": f"{FIGURE}/30d"})
    manager.set_quota(team.key_name, {}, parent=team.above)
    line = f"auth token create {team.key_name} --budget tokens=50000/30d --models 'mock*'"
    team.token = SimpleNamespace(secret=cli(line).stdout.strip())
    return team


def assert_discreet(response):
    shown = response.text + str(response.headers)
    assert not [each for each in (ABOVE, "root", str(FIGURE), f"{FIGURE:,}") if each in shown]


def test_key_may_use_only_the_paths_for_calls_models_and_its_balance(customer, provider):
    described = json.loads(customer.call("/-/openapi.json", None, "GET", prefix="").text)["paths"]
    own = [
        (method.upper(), path.replace("{id}", "1"))
        for path, operations in described.items()
        for method in operations.keys() - {"parameters"}
        if path != "/-/openapi.json"  # It needs no key.
    ]
    assert ("POST", "/-/allocations") in own
    upstream = [
        ("POST", "/v1/chat/completions"),
        ("POST", "/v1/messages/count_tokens"),
        ("GET", "/v1/models"),
    ]
    refused = [("GET", "/v1/files"), ("POST", "/v1/batches"), ("GET", "/v1/models/other")]
    provider.script = thousand_tokens
    provider.retrieve = lambda _: json_reply({"data": []})
    statuses = {}
    for method, path in [*own, ("GET", "/-/balance"), *upstream, *refused]:
        body = PROMPT if (method, path) in upstream[:2] else None
        if (method, path) == ("POST", "/-/allocations"):
            body = {"resources": {"cpu": 1}, "lease": "300d"}
        response = customer.call(path, body, method, prefix="" if path[:3] == "/-/" else None)
        assert_discreet(response)
        statuses[method, path] = response.status
    served = dict.fromkeys([*upstream, ("GET", "/-/balance")], 200)
    assert statuses == dict.fromkeys(own + refused, 403) | served


def test_balance_has_only_the_keys_own_budgets(customer, manager, provider, cli):
    cli(f"quota set {customer.above} --models 'mock*,secret' --workflow-budget tokens={FIGURE}")
    cli(f"quota set {customer.key_name} --workflow-budget tokens=5000")
    provider.script = thousand_tokens
    assert customer.call(x_raftalloc_workflow="mine").status == 200
    shown = balance(customer, x_raftalloc_workflow="mine")
    name = customer.key_name
    assert [(each["quota"], each["workflow"], each["left"]) for each in shown["budgets"]] == [
        (name, None, 49_000),
        (name, "mine", 4_000),
    ]
    assert shown["allowed_models"] == [{"quota": name, "models": ["mock*"]}]
    assert (shown["other_budgets_may_apply"], shown["blocked_above"]) == (True, False)
    assert "budgets" not in balance(customer, x_raftalloc_quota=customer.above)
    cli(f"quota set {customer.above} --budget tokens=1000/30d")
    eventually(lambda: balance(customer)["blocked_above"])


@pytest.mark.parametrize(
    ("command", "body", "code"),
    [
        ("quota set {above} --budget tokens=173/30d", {}, "BUDGET_EXCEEDED"),
        ("quota set {above} --workflow-budget tokens=173", {}, "BUDGET_EXCEEDED"),
        ("quota set {above} api_quota.{api}=0", {}, "QUOTA_EXCEEDED"),
        ("quota set {above} --models mock173", {}, "MODEL_NOT_ALLOWED"),
        ("quota set {above} --models mock,mock173", {"models": ["mock2"]}, "MODEL_NOT_ALLOWED"),
        ("limit set {api} --quota {above} tokens=173/day", {}, "RATE_LIMITED"),
        ("limit set {api} --quota {above} requests=1/day", {}, "RATE_LIMITED"),
        ("limit set {api} --quota {above} --each-agent requests=1/day", {}, "RATE_LIMITED"),
    ],
)
def test_refusal_from_above_has_its_code_but_no_name_or_figure(customer, cli, command, body, code):
    cli(command.format(above=customer.above, api=customer.name))
    body = PROMPT | {"messages": [{"role": "user", "content": "abc " * 200}]} | body
    customer.call(body=body)  # The limiter checks later calls itself, by what it has learnt.
    for response in (customer.call(body=body), customer.call(body=body)):
        error = json.loads(response.text)["error"]
        assert error["code"] == code
        assert_discreet(response)
        message = error["message"].replace(customer.name, "").partition("Please retry")[0]
        assert "173" not in message
        assert "max_tokens" not in message


def test_refusal_by_the_keys_own_budget_has_its_figures(customer, cli):
    cli(f"quota set {customer.key_name} --budget tokens=173/30d")
    message = json.loads(customer.call().text)["error"]["message"]
    assert f"quota {customer.key_name}" in message
    assert "173" in message


def test_leaked_key_is_revoked_from_standard_input_and_named_in_the_audit_log(
    customer, manager, cli
):
    secret = customer.token.secret
    name = customer.key_name
    (token,) = json.loads(cli(f"auth token list --principal {name} --json").stdout)["tokens"]
    assert f"by token {token['id']}" in cli("auth whoami", env={"RAFTALLOC_TOKEN": secret}).stdout
    cli(f"auth unbind {name} --keep-tokens")
    revoked = cli("auth token revoke -", input=f" {secret}\r\n")
    assert f"token {token['id']} of {name} is revoked" in revoked.stdout
    assert customer.call().status == 401
    for line, text, exit_code in (
        ("auth token revoke -", secret, 1),
        ("auth token revoke -", f"{secret} {secret}", 2),
        ("auth token revoke -", "", 2),
        (f"auth token revoke {secret}", "", 2),
    ):
        assert secret[:20] not in cli(line, exit_code, input=text).output
    eventually(lambda: "Access/WhoAmI" in cli(f"audit log --principal {name} --json").stdout)


@pytest.mark.parametrize(
    "removal", ["auth unbind {name}", "auth token revoke {id}", "apply --all --prune -f {file}"]
)
def test_what_a_principal_still_holds_is_named_with_the_command_that_ends_it(
    team, cli, tmp_path, removal
):
    name, file = team.name, tmp_path / "fleet.yaml"
    file.write_text("bindings: {}")
    cli(f"node register {name} cpu=8 --static")
    own = {"RAFTALLOC_TOKEN": team.token.secret}
    cli("submit cpu=1 -a job --duration 1h", env=own)
    cli("reservation create nightly cpu=1 --start +2h --duration 1h", env=own)
    shown = " ".join(cli(removal.format(name=name, id=team.token.id, file=file)).stderr.split())
    assert f"{name} still has 1 allocation" in shown
    assert f"{name} still has 1 reservation" in shown
    for command in re.findall(r"`raftalloc (allocation terminate .*?)`", shown):
        cli(command)
    cli(f"auth bind {name} --role viewer")
    assert "still has" not in cli(f"auth unbind {name}").stderr
