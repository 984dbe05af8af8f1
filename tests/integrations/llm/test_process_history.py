"""A new HTTP client knows the calls that earlier ones made."""

import httpx
import pytest

from raftalloc import SyncRateLimiter
from raftalloc.api.v1.throttle_pb2 import CallPricing
from raftalloc.client.client import Client
from raftalloc.client.throttle.limiter import quota_key
from raftalloc.integrations.llm import Tokens, rate_limited
from raftalloc.integrations.llm.forecast import CAUTIOUS_OUTPUT_TOKENS
from tests.integrations.llm.support import recording
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow
RESPONSE = {
    "id": "resp_1",
    "object": "response",
    "status": "completed",
    "usage": {"input_tokens": 500, "output_tokens": 20_000},
}


def held_by_new_client(credentials_id=1, options=None, quota="acme", **body):
    """Make one call with a new limiter and client, and return the usage that it held."""
    limiter = recording(SyncRateLimiter)
    limiter.name = "llm"
    limiter._driver_for.return_value.credentials_id = credentials_id
    limiter._driver_for.return_value.pricing.return_value = CallPricing(quota=quota)
    inner = httpx.Client(
        transport=httpx.MockTransport(lambda _: httpx.Response(200, json=RESPONSE))
    )
    with rate_limited(inner, limiter, **options or {}) as client:
        client.post("http://provider.test/v1/responses", json={"model": "a", "input": "Hi"} | body)
    return limiter.acquire.call_args.kwargs["usage"].held


def test_estimates_are_shared_by_principal_quota_and_model():
    held_by_new_client()
    assert held_by_new_client().output == 40_000
    assert held_by_new_client(model="b").output == CAUTIOUS_OUTPUT_TOKENS
    assert held_by_new_client(credentials_id=2).output == CAUTIOUS_OUTPUT_TOKENS
    assert held_by_new_client(quota="bolt").output == CAUTIOUS_OUTPUT_TOKENS


def test_agents_share_estimates_if_the_cluster_charges_them_to_one_quota(team):
    def key(**caller):
        limiter = team.manager.rate_limiter(team.name, **caller)
        limiter.pricing("a", timeout=WAIT_TIMEOUT_S)
        return quota_key(limiter, "a")

    assert key(agent_id=f"{team.name}-7d9f8b6c5-x2k4q") == team.name
    assert key(agent_id="worker_1", agent_type=team.name) == team.name
    assert key(agent_id="worker_1") == "worker"


def test_stored_response_is_known_only_to_its_principal():
    held_by_new_client()
    assert held_by_new_client(previous_response_id="resp_1").input < 22_000
    assert held_by_new_client(credentials_id=2, previous_response_id="resp_1").input > 200_000


def test_stored_response_is_known_to_every_quota_of_its_principal():
    held_by_new_client(quota="triage")
    assert (
        20_500 < held_by_new_client(quota="support", previous_response_id="resp_1").input < 22_000
    )
    assert held_by_new_client(quota="sales").input < 100


def test_own_estimator_does_not_change_the_estimates_of_other_clients():
    held_by_new_client(options={"estimate": lambda _path, _body: Tokens(1, 1)})
    assert held_by_new_client().input < 100


def test_clients_have_the_same_principal_if_they_have_the_same_token():
    first, same, other = (
        Client(["127.0.0.1:1"], token=token).throttle.credentials_id for token in ("a", "a", "b")
    )
    assert first == same
    assert first != other
