"""A call during a stall of the cluster waits or may be retried, in the proxy and in the SDK wrapper."""

from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

from raftalloc.api.v1.analytics_pb2 import EditPricesRequest, PricePatch
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import NO_ROOTS, PROMPT, eventually
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

# Only the caller can price this name, because the cluster has no flat price for it.
BODY = PROMPT | {"model": "claude-sonnet-4-5-20250929"}


@pytest.fixture(params=["proxy", "wrapper"])
def call(request, team, manager, provider):
    """Return a function that makes a call under list prices and a cost budget."""
    manager.set_prices({}, token_rates={team.name: {"list": "anthropic"}}, currency="USD")
    team.set_quota(budgets={"cost": "50/30d"})

    def send(workflow, wait=WAIT_TIMEOUT_S):
        client = httpx2.Client(verify=NO_ROOTS, trust_env=False)
        url, key = team.url, team.token.secret
        headers = {"x-raftalloc-workflow": workflow, "x-stainless-timeout": str(wait)}
        if request.param == "wrapper":
            limiter = manager.rate_limiter(team.name, agent_type=team.name, workflow_id=workflow)
            client = rate_limited(client, limiter)
            url, key = provider.url, provider.key
        with client:
            return client.post(
                f"{url}/v1/messages",
                json=BODY,
                headers=headers | {"x-api-key": key},
                timeout=httpx2.Timeout(WAIT_TIMEOUT_S, pool=wait),
            )

    return send


def test_a_call_waits_for_its_pricing(call, outage):
    assert call("first").status_code == 200
    outage.append(True)
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(call, "new")
        eventually(lambda: outage.count("draw") > 5)
        outage.clear()
        assert response.result().status_code == 200


def test_a_call_that_cannot_wait_for_its_pricing_may_be_retried(call, outage):
    assert call("first").status_code == 200
    outage.append(True)
    response = call("new", wait=0.05)
    outage.clear()
    assert response.status_code == 503
    assert "x-should-retry" not in response.headers
    assert call("new").status_code == 200


def test_the_first_calls_after_an_import_are_priced(call, team, manager):
    end_import = EditPricesRequest(patch=PricePatch(delete_imported=True))
    manager.run(manager.client.analytics.edit_prices(end_import))
    flat = {"input_tokens": 3, "output_tokens": 15}
    manager.set_prices({}, token_rates={team.name: {"other": flat}}, currency="USD")
    assert "UNPRICED_MODEL" in call("same").text
    manager.set_prices({}, token_rates={team.name: {"list": "anthropic"}}, currency="USD")
    with ThreadPoolExecutor(4) as pool:
        assert [each.status_code for each in pool.map(call, ["same"] * 4)] == [200] * 4
