"""Calls wait for the probes of a recovering provider, through the proxy and through the wrapper."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

from raftalloc.integrations.llm import admission, rate_limited
from tests.integrations.llm.support import NO_ROOTS, PROMPT, eventually
from tools.support.mock_provider.replies import error_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CALLS = 24


@pytest.fixture(params=["proxy", "api_proxy", "wrapper"])
def call(request, team, manager, provider):
    """Return a function that makes one attempt and returns its status."""
    if request.param == "wrapper":
        limiter = manager.rate_limiter(team.name, agent_id=f"{team.name}_1")
        with rate_limited(httpx2.Client(verify=NO_ROOTS, timeout=WAIT_TIMEOUT_S), limiter) as http:
            url = f"{provider.url}/v1/chat/completions"
            headers = {"authorization": f"Bearer {provider.key}"}
            yield lambda: http.post(url, json=PROMPT, headers=headers).status_code
    else:
        team.serve(is_llm=request.param == "proxy")
        yield lambda: team.call().status


@pytest.fixture
def batch(call, team, manager, provider, monkeypatch):
    """Return a function that sends a batch at a half-open breaker, whose probe gets a late reply."""
    team.set_limit(concurrency=2, breaker={"minimum_calls": 1, "open_for": "100ms"})
    provider.script = lambda: error_reply(503)
    assert call() == 503
    eventually(lambda: manager.get_rate_limit(team.name).breaker_state, "half_open")
    team.set_limit(concurrency=2, breaker={"open_for": "10m"})
    refused = set()
    probe_delay = admission.Admission.probe_delay
    monkeypatch.setattr(
        admission.Admission,
        "probe_delay",
        lambda self, error: refused.add(self) or probe_delay(self, error),
    )

    def send(reply):
        provider.script = lambda: provider.resume.wait() and reply
        with ThreadPoolExecutor(CALLS) as pool, contextlib.ExitStack() as stack:
            stack.callback(provider.resume.set)
            calls = [pool.submit(call) for _ in range(CALLS)]
            eventually(lambda: len(refused) >= CALLS - 1)
        return sorted(each.result() for each in calls)

    return send


def test_a_batch_succeeds_after_the_probes(batch):
    assert batch(None) == [200] * CALLS


def test_a_batch_fails_with_its_probe(batch):
    assert batch(error_reply(503)) == [429] * (CALLS - 1) + [503]
