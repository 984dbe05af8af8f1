"""The queries that do more than pass an RPC on, against an embedded replica."""

import json
import re
import shlex
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli.registry import load
from raftalloc.core.model.quantities import BASE_KINDS, display_unit, unit_scale
from raftalloc.errors import InvalidRequest
from raftalloc.web import fleet, queries, quota_editor, scheduling
from raftalloc.web.assets import load_assets
from raftalloc.web.cache import QueryCache
from raftalloc.web.encoding import encode
from tests.server.support.embedded import allocate, register, run


@pytest.mark.slow
def test_node_columns_agree_with_messages_and_the_summary_spans_pages(monkeypatch):
    monkeypatch.setattr(fleet, "PAGE_SIZE", 2)

    async def scenario(client):
        await register(client, "a", attributes={"pool": "p"})
        provider = fleet_pb2.RegisterNodeRequest(
            node_id="llm", provider=True, capacity={"api_quota": 1}
        )
        await client.fleet.register_node(provider)
        await allocate(client, "agent")
        await register(client, "b", devices=["T4"])
        await register(client, "c")
        await client.fleet.cordon(fleet_pb2.CordonRequest(node_id="c"))
        await register(client, "d")

        columns = (
            await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(in_columns=True))
        ).columns
        nodes = (await client.fleet.list_nodes()).nodes
        for name in ("node_id", "provider", "state", "allocations_count"):
            assert getattr(columns, name) == [getattr(node, name) for node in nodes]
        for kind in columns.kinds:
            for name in ("capacity", "used", "reserved"):
                assert getattr(kind, name) == [getattr(n, name).get(kind.kind, 0) for n in nodes]
        with pytest.raises(InvalidRequest, match="in_columns"):
            await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(in_columns=True, node_id="a"))

        assert await fleet.summarize_nodes(client, {}) == {
            "id": ["a", "b", "c", "d"],
            "pool": ["p", "", "", ""],
            "state": ["READY", "READY", "CORDONED", "READY"],
            "allocations": [1, 0, 0, 0],
            "reserved": [],
            "out_of_service": [],
            "load": {"cpu": [100, 0, 0, 0], "gpu": [-1, 0, -1, -1]},
            "totals": [
                {"pool": "p", "kind": "cpu", "capacity": 4000, "free": 0},
                {"pool": "", "kind": "cpu", "capacity": 12_000, "free": 8000},
                {"pool": "", "kind": "gpu", "capacity": 1000, "free": 1000},
            ],
            "gpus": [fleet_pb2.GpuTotal(model="T4", free=1)],
        }

    run(scenario)


@pytest.mark.slow
def test_a_queue_search_pages_through_every_match(monkeypatch):
    for name, value in (("ROWS", 2), ("SEARCH_PAGE_SIZE", 3), ("SEARCH_PAGES_MAX", 2)):
        monkeypatch.setattr(scheduling, name, value)
    agents = ["hit_1", "hit_2", "hit_3", *["miss"] * 7, "hit_4"]

    async def scenario(client):
        await register(client, "a")
        for agent in ("holder", *agents):
            await allocate(client, agent, agent_type="one", wait_ms=600_000)
        pages, arguments = [], {"search": "HIT", "without_estimates": True}
        while not pages or arguments["page_after"]:
            page = await scheduling.list_pending(client, dict(arguments))
            assert not any(row.request.HasField("estimate") for row in page.rows)
            pages.append([row.request.agent_id for row in page.rows])
            arguments["page_after"] = page.next_page_after
        assert pages == [["hit_1", "hit_2"], ["hit_3"], ["hit_4"]]

    run(scenario)


def test_every_field_of_the_quota_form_can_be_set_and_cleared():
    form = {
        "parent": "default",
        "weight": "2.5",
        "enforcement": "soft",
        "allocations_max": "0",
        "agent_allocations_max": "3",
        "limits/memory": "1.5",
        "nominal/cpu": "2",
        "borrowing_limits/cpu": "1",
        "lending_limits/cpu": "0",
        "agent_limits/gpu": "0.5",
        "budgets/gpu": "10h/day 100h/month,preempt",
    }

    async def scenario(client):
        async def edit(changes):
            before = await quota_editor.describe_quota(client, {"agent_type": "team"})
            arguments = {"name": "team", "version": before["quota"].version, "changes": changes}
            await quota_editor.apply_edit(client, arguments)
            return json.loads(
                encode(await quota_editor.describe_quota(client, {"agent_type": "team"}))
            )

        await register(client, "a")
        await allocate(client, "team_1")
        assert (await edit(form))["form"] == form
        cleared = await edit({**dict.fromkeys(form, ""), "enforcement": "strict"})
        assert cleared["form"] == {"parent": "root", "weight": "1", "enforcement": "strict"}
        assert cleared["quota"]["allowance"]["allocations_max"] is None

    run(scenario)


def test_the_page_uses_the_units_of_the_core():
    rows = re.findall(r'(\w+): \[(10\d\d), "(.+)"\],\n', load_assets()["format.js"].body.decode())
    assert rows == [(kind, str(unit_scale(kind)), display_unit(kind)) for kind in BASE_KINDS]


def test_the_commands_that_empty_pages_suggest_are_valid():
    scripts = "".join(asset.body.decode() for asset in load_assets().values())
    lines = set(re.findall(r'[^(]"raftalloc ([a-z][^"]+ [^"]+)"', scripts))
    assert len(lines) > 8
    for line in lines:
        name, *arguments = shlex.split(line)
        command = load(name)
        while hasattr(command, "commands"):
            command = command.commands[arguments.pop(0)]
        command.make_context(name, arguments)


def test_estimates_are_read_again_only_when_the_rows_change(run, monkeypatch):
    ids, estimates = AsyncMock(side_effect=[[1], [1], [2]]), AsyncMock(return_value={})
    monkeypatch.setitem(queries._QUERIES, "queue_ids", queries.Query(ids, 0, 0))
    costly = queries._QUERIES["queue_estimates"]._replace(handler=estimates, seconds=3600)
    monkeypatch.setitem(queries._QUERIES, "queue_estimates", costly)

    async def scenario():
        account = SimpleNamespace(client=None, cache=QueryCache())
        for calls in (1, 1, 2):
            result = await queries.run(account, "queue_estimates", {})
            assert (estimates.await_count, result.lifetime) == (calls, 0)

    run(scenario())
