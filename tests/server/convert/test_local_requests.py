"""The leader pins a request that names its machine, through every call that allocates."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftalloc.api.v1 import allocator_pb2 as pb
from raftalloc.api.v1 import fleet_pb2, types_pb2
from raftalloc.client.batching.columns import pack, unpack
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.core.state.fleet.inventory import Fleet
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert import local_requests
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.server.convert.requests import parse_allocate
from raftalloc.server.servicers.writer import Writer
from tests.server.support.calls import embedded_transport
from tests.server.support.dispatching import call

PIN = {"key": "hostname", "operator": types_pb2.Constraint.OPERATOR_IN, "values": ["box"]}
ROWS = 40
"""Enough for a batch to be converted as columns."""


def local(**fields):
    defaults = {"agent_id": "a", "resources": {"gpu": 10}, "local": {"hostname": "box"}}
    return pb.AllocateRequest(**defaults | fields)


class Site:
    """A replica whose best fit for any request is `far`."""

    def __init__(self, transport, session):
        self.transport = transport
        self.session = session

    @property
    def state(self):
        return self.transport._dispatcher._retries._engine.state

    async def register(self, node_id="here", hostname="box", size=8):
        request = fleet_pb2.RegisterNodeRequest(
            node_id=node_id,
            capacity={"cpu": 1000 * size},
            devices=["T4"] * size,
            attributes={"hostname": hostname},
            static=True,
        )
        await call(self.transport, "Fleet/RegisterNode", request)

    async def allocate(self, request):
        return await call(self.transport, "Allocator/Allocate", request)

    def numbered(self, sequence, **fields):
        return local(idempotency={"session": self.session, "sequence": sequence}, **fields)

    async def send(self, form, first=1, **fields):
        """Send requests that are numbered from `first`, and return their replies."""
        numbers = range(first, first + (1 if form in ("single", "keyed") else ROWS))
        if form.startswith("keyed"):
            requests = [local(idempotency={"key": f"k{each}"}, **fields) for each in numbers]
        else:
            requests = [self.numbered(each, **fields) for each in numbers]
        if form == "columns":
            packed = pack(requests)
            return unpack(packed, await call(self.transport, "Allocator/Apply", packed), "")
        if form.endswith("batch"):
            batch = pb.AllocateBatchRequest(requests=requests, largest_first=form == "sorted batch")
            return (await call(self.transport, "Allocator/AllocateBatch", batch)).responses
        return [await self.allocate(*requests)]


@asynccontextmanager
async def open_site(directory):
    async with embedded_transport(directory) as transport:
        opened = await call(transport, "Allocator/OpenSession", pb.OpenSessionRequest())
        site = Site(transport, opened.session)
        await site.register("far", "other", size=4)
        yield site


def grants(replies):
    return [(each.id, each.node_id) for reply in replies for each in reply.granted.allocations]


def nodes(replies):
    return {node_id for _, node_id in grants(replies)}


each_form = pytest.mark.parametrize(
    "form", ["single", "keyed", "batch", "keyed batch", "sorted batch", "columns"]
)


@each_form
def test_placement_follows_the_fleet_and_retries_keep_their_outcome(tmp_path, run, form):
    async def scenario():
        async with open_site(tmp_path) as site:
            # The second round finds the request in the cache.
            unpinned = [await site.send(form, first) for first in (100, 200)]
            await site.register()
            pinned = await site.send(form, 300)
            retry_of_unpinned = await site.send(form, 200)
            await site.register(hostname="renamed")
            retry_of_pinned = await site.send(form, 300)
            later = await site.send(form, 400)
        assert [*map(nodes, (*unpinned, pinned, later))] == [{"far"}, {"far"}, {"here"}, {"far"}]
        assert grants(retry_of_unpinned) == grants(unpinned[1])
        assert grants(retry_of_pinned) == grants(pinned)
        assert all(each.replayed for each in (*retry_of_unpinned, *retry_of_pinned))

    run(scenario())


def test_cached_placement_follows_the_scope_of_a_kind(tmp_path, run):
    request = local(resources={"licence": 1}, local={"hostname": "box", "required": True})
    cache = RequestCache(BEST_FIT)

    async def scenario():
        async with open_site(tmp_path) as site:
            state = site.state
        for _ in range(2):  # The second is cached.
            assert cache.at(state).parse_command(request).constraints
        state.kinds.define("licence", provider=True)
        assert not cache.at(state).parse_command(request).constraints

    run(scenario())


@each_form
def test_rejection_reports_the_pin_also_after_the_node_is_removed(tmp_path, run, form):
    async def scenario():
        async with open_site(tmp_path) as site:
            await site.register()
            too_large = {"resources": {"gpu": 9000}}
            first = await site.send(form, **too_large)
            await call(
                site.transport, "Fleet/RemoveNode", fleet_pb2.RemoveNodeRequest(node_id="here")
            )
            retried = await site.send(form, **too_large)
            later = await site.send(form, 100, **too_large)
        for replies, is_pinned in ((first, True), (retried, True), (later, False)):
            outcomes = {(each.rejected.code, each.pinned_to_host) for each in replies}
            assert outcomes == {("UNSATISFIABLE", is_pinned)}

    run(scenario())


@each_form
def test_required_host_must_be_registered(tmp_path, run, form):
    async def scenario():
        async with open_site(tmp_path) as site:
            replies = await site.send(form, local={"hostname": "box", "required": True})
        assert {each.rejected.code for each in replies} == {"UNKNOWN_NODE"}

    run(scenario())


def test_retry_finds_a_first_attempt_that_was_still_in_flight(tmp_path, run, monkeypatch):
    async def scenario():
        async with open_site(tmp_path) as site:
            await site.register()
            # The registration is applied between the conversions of the two attempts.
            answers = iter([[], [site.state.fleet.row("here")]])
            monkeypatch.setattr(Fleet, "host_rows", lambda *_: next(answers))
            first, retry = await asyncio.gather(*(site.allocate(site.numbered(1)) for _ in "ab"))
        assert grants([retry]) == grants([first]) != []
        assert retry.index == first.index

    run(scenario())


def test_key_is_not_shared_with_another_request_or_machine(tmp_path, run):
    async def scenario():
        async with open_site(tmp_path) as site:
            await site.register()
            key = {"idempotency": {"key": "step"}}
            assert nodes([await site.allocate(local(**key))]) == {"here"}
            for change in ({"local": {"hostname": "other"}}, {"resources": {"gpu": 20}}):
                assert (await site.allocate(local(**key, **change))).rejected.code == "KEY_REUSED"

    run(scenario())


def test_required_host_never_replays_a_grant_elsewhere(tmp_path, run):
    async def scenario():
        async with open_site(tmp_path) as site:
            await site.allocate(site.numbered(1))
            await site.register()
            required = site.numbered(1, local={"hostname": "box", "required": True})
            assert (await site.allocate(required)).rejected.code == "KEY_REUSED"

    run(scenario())


def test_key_without_a_gpu_is_portable_in_a_batch(tmp_path, run):
    async def scenario():
        async with open_site(tmp_path) as site:
            await site.register()
            core = {"resources": {"cpu": 10}}
            assert nodes(await site.send("batch", **core)) == {"here"}
            assert nodes(await site.send("keyed batch", **core)) == {"far"}
            assert nodes(await site.send("batch", 100, **core)) == {"here"}

    run(scenario())


@pytest.mark.parametrize("form", ["single", "batch", "columns"])
def test_new_leader_catches_up_before_it_places(tmp_path, run, monkeypatch, form):
    async def scenario():
        async with open_site(tmp_path) as site:

            async def apply_earlier_terms(_writer):
                monkeypatch.undo()
                await asyncio.create_task(site.register())

            monkeypatch.setattr(Writer, "is_caught_up", False)
            monkeypatch.setattr(Writer, "catch_up", apply_earlier_terms)
            assert nodes(await site.send(form)) == {"here"}

    run(scenario())


def test_command_equals_that_of_a_client_that_pins_by_itself(tmp_path, run):
    async def scenario():
        async with open_site(tmp_path) as site:
            await site.register()
            role = {"count": 1, "resources": {"cpu": 1}}
            gang = {"count": 2, "gang": True}
            pairs = [
                (local(), local(local=None, constraints=[PIN])),
                (
                    local(
                        **gang, terms={"roles": [role]}, local={"hostname": "box", "required": True}
                    ),
                    local(
                        **gang,
                        terms={"roles": [role | {"constraints": [PIN]}]},
                        local=None,
                        constraints=[PIN],
                    ),
                ),
            ]
            for request, by_itself in pairs:
                placed = local_requests.place(
                    site.state, request, parse_allocate(request, BEST_FIT)
                )
                assert placed == parse_allocate(by_itself, BEST_FIT)

    run(scenario())


def test_explanation_is_that_of_the_pinned_request(tmp_path, run):
    async def scenario():
        async with open_site(tmp_path) as site:
            question = pb.ExplainRequest(request=local(resources={"gpu": 2000}))
            anywhere = await call(site.transport, "Allocator/Explain", question)
            await site.register(size=1)
            here = await call(site.transport, "Allocator/Explain", question)
        assert (anywhere.verdict, here.verdict) == (here.VERDICT_FITS_NOW, here.VERDICT_NEVER_FITS)

    run(scenario())


def test_host_name_is_required(tmp_path, run):
    async def scenario():
        async with open_site(tmp_path) as site:
            with pytest.raises(InvalidRequest, match=r"local\.hostname"):
                await site.allocate(local(local={"required": True}))

    run(scenario())


def test_request_from_a_new_host_looks_at_no_other_node(tmp_path, run, monkeypatch):
    async def scenario():
        async with open_site(tmp_path) as site:
            await asyncio.gather(*(site.register(f"n{each}", f"h{each}") for each in range(50)))
            await site.register()
            seen = set()
            satisfies = Fleet._satisfies

            def record(fleet, row, constraints):
                seen.add(fleet.ids[row])
                return satisfies(fleet, row, constraints)

            monkeypatch.setattr(Fleet, "_satisfies", record)
            assert nodes([await site.allocate(local())]) == seen == {"here"}

    run(scenario())
