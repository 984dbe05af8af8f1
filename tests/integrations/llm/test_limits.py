"""Through the real SDKs, calls count as the provider counts them and errors stop only their cause."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import anthropic
import httpx2
import openai
import pytest

from raftalloc.integrations.llm import rate_limited
from raftalloc.runtime.system import SystemClock
from tests.integrations.llm.support import cached, create, eventually, user, words
from tools.support.mock_provider.account import Bucket
from tools.support.mock_provider.replies import Reply, error_reply, stream_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


def run_together(provider, client, count, **options):
    """Make calls that the provider answers only once all of them have arrived."""
    barrier = threading.Barrier(count, timeout=WAIT_TIMEOUT_S)
    provider.script = lambda: barrier.wait() and None
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda _: create(client, **options), range(count)))


def error_of(client, **options):
    """Make one attempt, read its stream if any, and return the text of its error."""
    try:
        list(create(client.with_options(max_retries=0), **options))
    except openai.APIError as error:
        return f"{error} {error.body}"
    return ""


def test_anthropic_max_tokens_reserves_no_output(team, provider):
    team.set_limit(output_tokens="90000/day")
    provider.limits["output_tokens"] = Bucket(1500, 90_000)
    run_together(provider, team.client(anthropic), 30, max_tokens=128_000)
    assert provider.statuses == {200: 30}


def test_a_cached_prefix_above_the_burst_counts_only_its_new_tokens(team, provider):
    request = {"system": cached(words(60_000)), "messages": user(words(50))}
    with anthropic.Client(base_url=provider.url, api_key="unused") as elsewhere:
        create(elsewhere, **request)
    team.set_limit(input_tokens="1/day", burst={"input_tokens": 50_000})
    client = team.client(anthropic)
    create(client, **request)
    run_together(provider, client, 10, **request)
    eventually(lambda: team.available("input_tokens"), 50_000 - 11 * 50)


def test_running_calls_do_not_stop_the_refill(team, provider):
    team.set_limit(tokens="10000/s")
    run_together(provider, team.client(openai), 25, max_tokens=1000)
    assert provider.statuses == {200: 25}


def test_counted_max_tokens_is_not_refunded(team, provider):
    team.set_limit(tokens="90000/day", burst={"tokens": 45_000})
    provider.limits["tokens"] = Bucket(90_000 / 86_400, 50_000)
    client = team.client(openai, count_max_tokens=True)
    for _ in range(10):
        create(client, max_tokens=4400)
    assert "raftalloc RATE_LIMITED" in error_of(client, max_tokens=4400)
    assert provider.statuses == {200: 10}


def test_remaining_headers_account_for_calls_made_elsewhere(team, provider):
    team.set_limit(tokens="600/min", burst={"tokens": 90_000})
    provider.limits["tokens"] = Bucket(100, 300)
    create(team.client(openai))
    eventually(lambda: team.available("tokens") < 6000)


def test_an_open_stream_keeps_its_concurrency_slot(team, provider, monkeypatch):
    monkeypatch.setattr("raftalloc.integrations.llm.call.IDLE_SWEEPS_MAX", 1000)
    team.set_limit(concurrency=1)
    other = team.client(openai, agent_id="other")
    provider.script = provider.stalled_stream
    with create(team.client(openai), stream=True):
        provider.script = lambda: None
        assert "RATE_LIMITED" in error_of(other, timeout=httpx2.Timeout(60, pool=0.3))
    create(other)


@pytest.mark.parametrize(
    ("status", "error", "attempts"),
    [
        (402, {"code": 402, "message": "Add credits, or ask for fewer max_tokens."}, 1),
        (429, {"code": "rate_limit_exceeded", "message": "Request too large for mock"}, 3),
        (429, {"code": "resource_unavailable"}, 3),
    ],
)
def test_an_error_about_one_request_affects_no_other(status, error, attempts, team, provider):
    team.set_limit(tokens="1/min", burst={"tokens": 30_000}, adaptive={"interval": "10m"})
    client = team.client(openai)
    provider.script = lambda: error_reply(status, {"retry-after-ms": "1"}, **error)
    with pytest.raises(openai.APIStatusError):
        create(client, max_tokens=20_000)
    provider.script = lambda: None
    create(client, max_tokens=4000)
    create(team.client(openai, agent_id="other"), max_tokens=20_000)
    assert (provider.statuses[status], team.limit().rate_percent) == (attempts, 100)


def test_a_projects_spend_limit_blocks_only_its_quota(team, provider):
    provider.script = lambda: error_reply(429, code="project_spend_limit_exceeded")
    assert "project_spend" in error_of(team.client(openai))
    provider.script = lambda: None
    colleague = team.client(openai, agent_id=f"{team.name}_2")
    eventually(lambda: "PROVIDER_BLOCKED" in error_of(colleague))
    create(team.client(openai, agent_id="other"))


def test_one_agents_timeouts_stop_only_that_agent(team, provider):
    impatient, other = team.client(openai), team.client(openai, agent_id="other")

    def fails_fast():
        provider.script = lambda: None
        create(other)
        provider.script = lambda: provider.resume.wait() and None
        errors = [error_of(impatient, timeout=httpx2.Timeout(60, read=0.02)) for _ in range(7)]
        return "CIRCUIT_OPEN" in errors[-1]

    eventually(fails_fast)
    provider.script = lambda: None
    create(team.client(openai, agent_id="other", workflow_id="without_tokens_in_stock"))


def test_a_failing_model_does_not_stop_its_fallback(team, provider):
    client = team.client(openai)

    def fails_fast():
        provider.script = lambda: None
        create(client, model="mock-mini")
        provider.script = lambda: error_reply(503)
        return "CIRCUIT_OPEN" in [error_of(client) for _ in range(7)][-1]

    eventually(fails_fast)
    provider.script = lambda: None
    create(team.client(openai, workflow_id="without_tokens_in_stock"), model="mock-mini")


def test_stream_errors_with_a_numeric_code_open_the_breaker(team, provider):
    client = team.client(openai)
    provider.script = lambda: stream_reply([{"error": {"message": "engine died", "code": 500}}])
    eventually(lambda: "CIRCUIT_OPEN" in error_of(client, stream=True))


def test_geminis_retry_delay_pauses_the_limit(team, provider):
    body = json.dumps([{"error": {"code": 429, "details": [{"retryDelay": "39s"}]}}]).encode()
    provider.script = lambda: Reply(429, [body])
    before = SystemClock().wall_ms() / 1000
    assert "retryDelay" in error_of(team.client(openai))
    eventually(lambda: bool(team.limit().paused_until))
    assert team.limit().paused_until.timestamp() - before > 30


def test_a_limiter_function_need_not_know_a_fallback_model(team, provider):
    def choose(model):
        if model == "spare":
            raise ValueError(model)
        return team.manager.rate_limiter(team.name, agent_id=f"{team.name}_1")

    http_client = rate_limited(openai.DefaultHttpxClient(), choose)
    with openai.Client(
        base_url=f"{provider.url}/v1", api_key="unused", http_client=http_client
    ) as client:
        create(client, extra_body={"models": ["spare"]})
    assert provider.statuses == {200: 1}
