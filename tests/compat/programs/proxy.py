"""Programs that call a provider or hold resources through `raftalloc proxy`.

They share a cluster, so each has a team of its own. `$HOLD` is the version's `examples/hold.sh`.
"""

import json
import subprocess
from contextlib import contextmanager

import httpx

from raftalloc.integrations.llm import rate_limited
from tests.compat.programs import shell
from tests.compat.programs.provider import CALL_COST, PRICES, QUESTION, running_provider
from tests.compat.programs.support import RAFTALLOC, bill, command, gives


@contextmanager
def running_proxy(*upstreams):
    """Yield the URL of a new proxy."""
    arguments = [*RAFTALLOC, "proxy", *upstreams, "--port", "0", "--json"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())["url"]
        finally:
            process.terminate()


def create_key(manager, team, **settings):
    manager.set_quota(team, **settings)
    manager.bind_role(team, "agent", quota=team)
    return manager.issue_token(team).secret


def post(url, key, body):
    return httpx.post(url, headers={"Authorization": f"Bearer {key}"}, json=body, timeout=60)


@gives(
    {
        "budget": ["Hello", "BUDGET_EXCEEDED"],
        "workflow budget": ["Hello", "BUDGET_EXCEEDED"],
        "no budget": ["Hello", "Hello"],
        "bill without a budget": 2 * CALL_COST,
    }
)
def each_key_spends_its_own_budget(manager):
    def chat(key):
        reply = post(f"{url}/local/v1/chat/completions", key, QUESTION).json()
        return (
            reply["error"]["code"]
            if "error" in reply
            else reply["choices"][0]["message"]["content"]
        )

    manager.set_rate_limit("local", requests="600/min")
    manager.update_prices(token_rates={"local": PRICES})
    keys = {
        "budget": command(f"auth token create trial --budget cost={CALL_COST}/month"),
        "workflow budget": create_key(manager, "audit", workflow_budgets={"cost": CALL_COST}),
        "no budget": create_key(manager, "support"),
    }
    with running_provider() as provider, running_proxy(f"local={provider.url}") as url:
        answers = {name: [chat(key), chat(key)] for name, key in keys.items()}
    return answers | {"bill without a budget": bill(manager, quota="support")}


@gives(CALL_COST, heavy=True)
def wrapped_call_through_the_proxy_is_billed_once(manager):
    manager.set_rate_limit("both", requests="600/min")
    manager.update_prices(token_rates={"both": PRICES})
    headers = {"Authorization": f"Bearer {create_key(manager, 'adopter')}"}
    limiter = manager.rate_limiter("both", agent_type="adopter")
    with (
        running_provider() as provider,
        running_proxy(f"both={provider.url}") as url,
        rate_limited(httpx.Client(headers=headers, timeout=60), limiter) as client,
    ):
        client.post(f"{url}/both/v1/chat/completions", json=QUESTION).raise_for_status()
    return bill(manager, quota="adopter")


@gives({"holder": 201, "rival": 409, "rival sees the holder": False, "protected": "refused"})
def tenants_share_a_lock(manager):
    manager.register_node("staging", {"deploy": 1, "smoke_test": 1}, provider=True)
    acme, bolt = create_key(manager, "acme"), create_key(manager, "bolt")
    lock = {"resources": {"deploy": 1}}
    with running_proxy() as origin:
        url = f"{origin}/-/allocations"
        holder = post(url, acme, lock | {"agent": "acme_release"})
        rival = post(url, bolt, lock)
        waiter = post(url, bolt, lock | {"wait": "5s"})
        protected = post(url, bolt, {"resources": {"smoke_test": 1}, "non_preemptible": True})
    return {
        "holder": holder.status_code,
        "rival": rival.status_code,
        "rival sees the holder": "acme_release" in rival.text + waiter.text,
        "protected": "refused" if protected.is_client_error else "granted",
    }


@gives([3, 'input\nit\'s "$HOME"\n', ""])
def held_command_keeps_its_input_output_and_exit_code(manager):
    manager.register_node("orders", {"orders_db": 1}, provider=True)
    script = (
        """echo input | sh "$HOLD" '{"orders_db": 1}' sh -c 'cat; echo "$0"; exit 3' "$WORDS" """
    )
    key = create_key(manager, "ci")
    with running_proxy() as url:
        return shell.run(script, RAFTALLOC_URL=url, RAFTALLOC_TOKEN=key, WORDS='it\'s "$HOME"')


@gives(143, heavy=True)
def held_command_is_stopped_when_its_lease_is_lost(manager):
    manager.register_node("billing", {"billing_db": 1}, provider=True)
    script = """sh "$HOLD" '{"billing_db": 1}' sh -c 'touch started; exec sleep 600'"""
    key = create_key(manager, "nightly")
    with (
        running_proxy() as url,
        shell.start(script, RAFTALLOC_URL=url, RAFTALLOC_TOKEN=key) as process,
    ):
        shell.wait_for_file("started", process)
        (record,) = manager.get_allocation_history(time_range="1h", agent_id="nightly-http")
        manager.terminate(record.allocation_id, reason="test")
        process.communicate()
        return process.returncode


@gives(["served", "served"], heavy=True)
def repeated_command_rotates_a_key(manager):
    manager.update_prices(token_rates={"rotated": PRICES})
    keys = [command("auth token create renewing --budget cost=100/month") for _ in range(2)]
    with running_provider() as provider, running_proxy(f"rotated={provider.url}") as url:
        replies = [post(f"{url}/rotated/v1/chat/completions", key, QUESTION) for key in keys]
    return ["served" if each.is_success else each.text for each in replies]
