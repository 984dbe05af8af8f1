"""An openai-agents agent with a tool. Usage: with_openai_agents.py CUSTOMER WORKFLOW_ID."""

import asyncio
import sys
from contextvars import ContextVar

import agents
import openai

from raftalloc import ResourceManager
from raftalloc.integrations.llm import rate_limited

agents.set_tracing_disabled(True)  # no traces to OpenAI

manager = ResourceManager()
who = ContextVar("who")


def limited(http, limit):
    return rate_limited(http, lambda _model: manager.rate_limiter(limit, **who.get()))


@agents.function_tool
async def count_orders() -> int:
    """Count the customer's orders."""
    async with manager.acquire(db_connections=1, wait="2m", **who.get()):
        return 3


client = openai.AsyncOpenAI(http_client=limited(openai.DefaultAsyncHttpxClient(), "openai"))
config = agents.RunConfig(
    model_provider=agents.OpenAIProvider(openai_client=client),  # also covers handoffs
    model_settings=agents.ModelSettings(max_tokens=1000),
)
agent = agents.Agent(name="Support", model="gpt-4o", tools=[count_orders])


async def main(customer, ticket):
    who.set({"agent_type": customer, "agent_id": customer, "workflow_id": ticket})
    async with manager:
        result = await agents.Runner.run(agent, "How many orders have I made?", run_config=config)
        print(result.final_output)

        streamed = agents.Runner.run_streamed(agent, "What is a lease?", run_config=config)
        async for event in streamed.stream_events():
            if event.type == "raw_response_event" and event.data.type.endswith("text.delta"):
                print(event.data.delta, end="")
        print()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
