"""The frameworks guide's example runs under the real LangGraph."""

import asyncio
from typing import TypedDict

import pytest

from raftalloc import ResourceManager
from tests.doc_examples import ROOT, read
from tools.support.mock_provider.replies import error_reply
from tools.support.mock_provider.server import REPLY, MockProvider

pytestmark = [pytest.mark.slow, pytest.mark.heavy]
PARTS = ROOT / "examples/frameworks/langgraph_parts.py"


class State(TypedDict):
    messages: list
    allocation_id: int
    card: int


@pytest.fixture
def guide(provider, monkeypatch, tmp_path):
    """Return the names that the example defines."""
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    monkeypatch.setenv("OPENAI_API_BASE", f"{provider.url}/v1")
    monkeypatch.setattr("raftalloc.ResourceManager", lambda: ResourceManager(data_dir=tmp_path))
    with MockProvider() as backup:
        monkeypatch.setenv("BACKUP_URL", f"{backup.url}/v1")
        names = {}
        exec(read(PARTS), names)
        yield names


def start(*nodes):
    """Return a function that starts a graph of these nodes with a state, or resumes it without one."""
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.graph import StateGraph
    from langgraph.types import Command

    builder = StateGraph(State).add_sequence(nodes).set_entry_point(nodes[0].__name__)
    graph = builder.compile(checkpointer=InMemorySaver())
    config = {"configurable": {"customer": "acme", "thread_id": "ticket-1"}}
    return lambda **state: graph.ainvoke(state or Command(resume=True), config)


def test_gpu_is_kept_through_an_interrupt_and_a_new_worker(guide, tmp_path, caplog):
    async def scenario():
        async with guide["manager"] as manager:
            await manager.register_node("gpu-1", {"cpu": 1}, devices=["L4"])
            await manager.set_quota("acme", {})
            assert "__interrupt__" in await invoke(messages=[])
        guide["manager"] = ResourceManager(data_dir=tmp_path)
        async with guide["manager"] as manager:
            assert (await invoke())["card"] == 0
            assert await manager.allocations_of("acme") == []

    invoke = start(guide["load"], guide["publish"])
    asyncio.run(scenario())
    assert "dropped" not in caplog.text


def test_run_is_interrupted_at_its_budget_and_falls_back_in_a_pause(guide, provider):
    async def scenario():
        async with (
            guide["manager"] as manager,
            guide["primary"].root_async_client,
            guide["backup"].root_async_client,
        ):
            for limit in ("openai", "backup"):
                await manager.set_rate_limit(limit, requests="600/min")
            await manager.set_quota("acme", {}, budgets={"tokens": "10/day"})
            assert "__interrupt__" in await invoke(messages=["Hello"])
            await manager.set_quota("acme", {}, budgets={"tokens": "10000/day"})
            return await invoke(), await invoke(messages=["Hello again"])

    provider.script = lambda: error_reply(429, {"retry-after": "60"})
    invoke = start(guide["think"])
    assert [state["messages"][-1].text for state in asyncio.run(scenario())] == [REPLY, REPLY]
    assert provider.statuses == {429: 1}
