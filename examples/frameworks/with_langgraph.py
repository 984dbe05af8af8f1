"""One graph, with two providers, for `invoke` and `astream`. Usage: with_langgraph.py CUSTOMER WORKFLOW_ID."""

import asyncio
import sys

import anthropic
import langsmith
import openai
from langchain_anthropic import ChatAnthropic
from langchain_core.runnables import RunnableLambda
from langchain_openai import ChatOpenAI
from langgraph.config import get_config
from langgraph.graph import START, MessagesState, StateGraph

from raftalloc import SyncResourceManager
from raftalloc.integrations.llm import rate_limited

langsmith.configure(enabled=False)  # no traces to LangSmith

manager = SyncResourceManager()


def limited(http, source, limit):
    def choose_limiter(_model):
        run = get_config()["configurable"]
        customer = run["customer"]
        return source.rate_limiter(
            limit, agent_type=customer, agent_id=customer, workflow_id=run["thread_id"]
        )

    return rate_limited(http, choose_limiter)


def options(sdk, limit):
    return {
        "http_client": limited(sdk.DefaultHttpxClient(), manager, limit),
        "http_async_client": limited(sdk.DefaultAsyncHttpxClient(), manager.asynchronous, limit),
        "max_tokens": 1000,
        "stream_usage": True,  # a custom client turns this off, and the bill becomes an estimate
        "timeout": 120,  # LangChain sets none, so a call could wait for its permit for ever
    }


def step(model, instruction):
    def call(state):
        return {"messages": [model.invoke([*state["messages"], ("user", instruction)])]}

    async def call_async(state):
        return {"messages": [await model.ainvoke([*state["messages"], ("user", instruction)])]}

    return RunnableLambda(call, call_async)


writer = ChatOpenAI(model="gpt-4o", **options(openai, "openai"))
editor = ChatAnthropic(model="claude-opus-4-6", **options(anthropic, "anthropic"))
steps = [("write", step(writer, "Draft an answer.")), ("edit", step(editor, "Shorten it."))]
graph = StateGraph(MessagesState).add_sequence(steps).add_edge(START, "write").compile()


async def stream(question, config):
    async for chunk, _ in graph.astream(question, config, stream_mode="messages"):
        print(chunk.text, end="")
    print()


if __name__ == "__main__":
    config = {"configurable": {"customer": sys.argv[1], "thread_id": sys.argv[2]}}
    question = {"messages": [("user", "What is a fencing token?")]}
    with manager:
        print(graph.invoke(question, config)["messages"][-1].text)
        asyncio.run(stream(question, config))
