"""Allocator.AllocateStream on an embedded replica."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.errors import InvalidRequest
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from google.protobuf.message import Message


def test_stream_responds_in_order_and_ends_at_a_malformed_request(tmp_path, run):
    async def requests() -> AsyncIterator[Message]:
        for cpu in (1_000, 99_000, 2_000, 0, 3_000):
            yield allocate_request(resources={"cpu": cpu})

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            responses = transport.duplex(
                "/raftalloc.api.v1.Allocator/AllocateStream",
                requests(),
                allocator_pb2.AllocateResponse,
            )
            outcomes = [(await anext(responses)).WhichOneof("outcome") for _ in range(3)]
            assert outcomes == ["granted", "rejected", "granted"]
            with pytest.raises(InvalidRequest, match=r"resources\.cpu"):
                await anext(responses)

    run(scenario())


def test_stream_mixes_columnar_and_single_requests(tmp_path, run):
    method = "/raftalloc.api.v1.Allocator/AllocateStream"
    columns = allocator_pb2.ApplyRequest(
        forms=[allocate_request(resources={"cpu": cpu}) for cpu in (1_000, 99_000, 0)],
        form=[1, 2, 3, 1],
    )

    async def requests(*messages: Message) -> AsyncIterator[Message]:
        for message in messages:
            yield message

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            in_columns = allocator_pb2.AllocateRequest(columns=columns)
            request = requests(allocate_request(), in_columns, allocate_request())
            first, batch, last = [
                each
                async for each in transport.duplex(method, request, allocator_pb2.AllocateResponse)
            ]
            place, others = batch.columns.place, batch.columns.others
            assert [number > 0 for number in place] == [True, False, False, True]
            assert others[0].allocate.rejected.code == "UNSATISFIABLE"
            assert others[1].failure.rejection.field == "resources.cpu"
            ids = [
                first.granted.allocations[0].id,
                *(each for each in batch.columns.allocation_id if each),
                last.granted.allocations[0].id,
            ]
            assert ids == sorted(ids)

            both = allocate_request(columns=columns)
            for invalid in (both, allocator_pb2.AllocateRequest(columns=columns, count=1)):
                with pytest.raises(InvalidRequest, match="columns"):
                    await anext(
                        transport.duplex(method, requests(invalid), allocator_pb2.AllocateResponse)
                    )
            with pytest.raises(InvalidRequest, match="columns"):
                await call_rpc(transport, "Allocator/Allocate", both)

    run(scenario())
