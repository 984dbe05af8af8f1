"""A LangGraph agent whose tools share a GPU and a database, and whose customers each have a budget.

As a worker, it reads tickets as lines of JSON and prints a line for each. `run.py` starts three.
"""

import asyncio
import json
import os
import sys

import langsmith
import openai
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_config
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from raftalloc import ResourceManager
from raftalloc.integrations.llm import rate_limited

langsmith.configure(enabled=False)  # no traces to LangSmith

manager = ResourceManager()


def who():
    run = get_config()["configurable"]
    customer = run["customer"]
    return {"agent_type": customer, "agent_id": customer, "workflow_id": run["thread_id"]}


@tool
async def embed(pages: int) -> str:
    """Embed the pages of the customer's document, and store them."""
    async with manager.acquire(gpu=1, db_connections=1, wait="2m", lease_ttl="5s", **who()) as held:
        await work(f"gpu{held.devices[0]} database", seconds=pages / 10)
    return f"stored {pages} pages"


@tool
async def count_orders() -> str:
    """Count the customer's orders."""
    async with manager.acquire(db_connections=1, wait="2m", lease_ttl="5s", **who()):
        await work("database", seconds=0.1)
    return "3 orders"


async def work(resources, seconds):
    """Stand in for real work, and keep a record that does not depend on raftalloc."""
    record("start", resources)
    await asyncio.sleep(seconds)
    record("end", resources)


def record(event, resources):
    with open("tools.log", "a") as log:
        log.write(f"{event} {os.getpid()} {resources}\n")


def chat_model(limit, **options):
    http = rate_limited(
        openai.DefaultAsyncHttpxClient(), lambda _model: manager.rate_limiter(limit, **who())
    )
    chat = ChatOpenAI(http_async_client=http, max_tokens=200, stream_usage=True, **options)
    return chat.bind_tools([embed, count_orders])


primary = chat_model("openai", model="gpt-4o", timeout=openai.Timeout(120, pool=1), max_retries=0)
backup = chat_model("backup", model="llama", timeout=120, base_url=os.environ["BACKUP_BASE_URL"])
model = primary.with_fallbacks(
    [backup], exceptions_to_handle=(openai.RateLimitError, openai.InternalServerError)
)


async def think(state):
    while True:
        try:
            return {"messages": [await model.ainvoke(state["messages"])]}
        except openai.BadRequestError as error:
            if error.code != "BUDGET_EXCEEDED":
                raise
            interrupt("the budget is spent")


graph = (
    StateGraph(MessagesState)
    .add_node(think)
    .add_node(ToolNode([embed, count_orders]))
    .add_edge(START, "think")
    .add_conditional_edges("think", tools_condition)
    .add_edge("tools", "think")
    .compile(checkpointer=InMemorySaver())
)


async def handle(customer, ticket, question=None):
    """Answer a ticket's question, or without one, resume the ticket."""
    config = {"configurable": {"customer": customer, "thread_id": ticket}}
    step = {"messages": [("user", question)]} if question else Command(resume=True)
    state = await graph.ainvoke(step, config)
    if interrupts := state.get("__interrupt__"):
        return f"interrupted, because {interrupts[0].value}"
    return f"answered by {state['messages'][-1].response_metadata['model_name']}"


async def main():
    async with manager:
        while line := await asyncio.to_thread(sys.stdin.readline):
            job = json.loads(line)
            print(f"{job['ticket']} of {job['customer']}: {await handle(**job)}", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
