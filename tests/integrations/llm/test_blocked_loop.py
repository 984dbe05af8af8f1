"""A blocking model call cannot wait for a slot that a call on its own event loop holds."""

import asyncio

import openai
import pytest

from raftalloc.client.rpc import wait_log
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import NO_ROOTS, create


def test_blocking_call_beside_an_open_stream_fails_with_the_remedy(team, provider, monkeypatch):
    async def scenario():
        limiter = team.manager.asynchronous.rate_limiter(
            team.name, agent_type=team.name, agent_id="pod-x2k4q"
        )
        http = rate_limited(openai.DefaultAsyncHttpxClient(verify=NO_ROOTS), limiter)
        client = openai.AsyncOpenAI(
            base_url=f"{provider.url}/v1", api_key="unused", http_client=http
        )
        async with client, await create(client, stream=True):
            with pytest.raises(openai.RateLimitError, match=r"deadlock.*ainvoke"):
                create(team.client(openai))

    monkeypatch.setattr(wait_log, "REPORT_DELAY_S", 0.05)
    team.set_limit(concurrency=1)
    asyncio.run(scenario())
    create(team.client(openai))
    assert provider.statuses == {200: 2}
