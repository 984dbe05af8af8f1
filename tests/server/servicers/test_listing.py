"""Columnar Get and List responses match the per-allocation messages."""

from functools import cache
from typing import TYPE_CHECKING

import numpy as np
import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import decode_allocations
from raftalloc.core.columnar import unique
from raftalloc.core.query import views
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert import responses
from raftalloc.server.servicers import allocator
from tests.core.support.walk import Walk
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register
from tools.support.choices import SeededRandom

if TYPE_CHECKING:
    from raftalloc.core.state.root import State


@cache
def random_state(seed: int) -> State:
    """Return the state after a random workload. It is cached, so do not modify it."""
    walk, rng = Walk(replicas=None), SeededRandom(seed)
    walk.setup(rng)
    for _ in range(60):
        walk.step(rng)
    walk.flush()
    return walk.harness.state


@pytest.mark.parametrize("hashes_collide", [False, True])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]
)
def test_columns_match_messages(seed, hashes_collide, monkeypatch):
    if hashes_collide:
        monkeypatch.setattr(unique, "_factors", lambda columns: np.zeros(columns, np.int64))
    state = random_state(seed)
    for filters in ({}, {"agent_id": "a_0"}, {"page_size": 3}, {"page_after": 5}):
        one_by_one = allocator.list_page(state, allocator_pb2.ListRequest(**filters))
        in_columns = allocator.list_page(
            state, allocator_pb2.ListRequest(**filters, in_columns=True)
        )
        assert list(decode_allocations(in_columns.columns)) == list(one_by_one.allocations)
        assert in_columns.next_page_after == one_by_one.next_page_after
        assert not in_columns.allocations
    ids = [*range(1, state.next_id + 3), 1]
    found = list(decode_allocations(allocator.get_many(state, ids).columns))
    assert found == [single_message(state, number) for number in ids]
    assert any(found)
    assert not all(found)


def single_message(state: State, number: int) -> object:
    live, waiting = views.allocation(state, number), views.pending_request(state, number)
    if live is not None:
        return responses.allocation_to_proto(live)
    return responses.pending_to_proto(waiting) if waiting is not None else None


@pytest.mark.slow
def test_workloads_include_rows_without_a_columnar_form():
    others = [
        other.allocation
        for seed in range(4)
        for other in allocator.list_page(
            random_state(seed), allocator_pb2.ListRequest(in_columns=True)
        ).columns.others
    ]
    assert {bool(other.position) for other in others} == {False, True}


def test_get_by_ids_returns_columns_and_validates_its_input(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            held = [
                (
                    await call_rpc(transport, "Allocator/Allocate", allocate_request())
                ).granted.allocations[0]
                for _ in range(3)
            ]
            ids = [held[2].id, held[0].id, held[2].id, 99_999]
            response = await call_rpc(transport, "Allocator/Get", allocator_pb2.GetRequest(ids=ids))
            assert list(decode_allocations(response.columns)) == [held[2], held[0], held[2], None]
            assert response.index == held[2].index
            assert len(response.columns.holdings) == len(response.columns.principal) == 1, (
                "values are not deduplicated"
            )
            for invalid, field in (
                (allocator_pb2.GetRequest(id=1, ids=[1]), "ids"),
                (allocator_pb2.GetRequest(ids=[1, -1]), "ids"),
                (allocator_pb2.GetRequest(ids=[1] * 10_001), "ids"),
            ):
                with pytest.raises(InvalidRequest) as caught:
                    await call_rpc(transport, "Allocator/Get", invalid)
                assert caught.value.field == field
            with pytest.raises(InvalidRequest, match="page_size"):
                await call_rpc(
                    transport, "Allocator/List", allocator_pb2.ListRequest(page_size=1_001)
                )
            request = allocator_pb2.ListRequest(page_size=10_000, in_columns=True)
            listed = await call_rpc(transport, "Allocator/List", request)
            assert list(decode_allocations(listed.columns)) == held

    run(scenario())
