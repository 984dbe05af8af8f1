"""A pydantic-ai agent with a tool and a fallback model. Usage: with_pydantic_ai.py CUSTOMER WORKFLOW_ID."""

import asyncio
import sys
from contextvars import ContextVar

import anthropic
import openai
from pydantic_ai import Agent
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from raftalloc import ResourceManager
from raftalloc.integrations.llm import rate_limited

Agent.instrument_all(False)  # no OpenTelemetry or Logfire spans

manager = ResourceManager()
who = ContextVar("who")


def limited(http, limit):
    return rate_limited(http, lambda _model: manager.rate_limiter(limit, **who.get()))


async def count_orders() -> int:
    """Count the customer's orders."""
    async with manager.acquire(db_connections=1, wait="2m", **who.get()):
        return 3


client = openai.AsyncOpenAI(
    http_client=limited(openai.DefaultAsyncHttpxClient(), "openai"),
    timeout=openai.Timeout(120, pool=1),
    max_retries=0,
)
primary = OpenAIChatModel("gpt-4o", provider=OpenAIProvider(openai_client=client))
backup_http = limited(anthropic.DefaultAsyncHttpxClient(), "anthropic")
backup = AnthropicModel("claude-opus-4-6", provider=AnthropicProvider(http_client=backup_http))
model = FallbackModel(primary, backup)
agent = Agent(model, tools=[count_orders], model_settings={"max_tokens": 1000})


async def main(customer, ticket):
    who.set({"agent_type": customer, "agent_id": customer, "workflow_id": ticket})
    async with manager:
        print((await agent.run("How many orders have I made?")).output)
        async with agent.run_stream("What is a lease?") as result:
            print(await result.get_output())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
