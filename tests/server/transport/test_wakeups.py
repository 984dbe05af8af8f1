"""One event loop iteration consumes all of gRPC's wake-ups."""

import asyncio
import socket

import grpc
import pytest
import uvloop

from raftalloc.server.transport import wakeups


@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_reader_of_the_installed_grpc_is_wrapped(run_loop, tmp_path, monkeypatch):
    reads = []
    read_merged = wakeups._read_merged

    def record(source, read):
        reads.append(source)
        read_merged(source, read)

    monkeypatch.setattr(wakeups, "_read_merged", record)

    async def scenario():
        wakeups.merge_grpc_wakeups(asyncio.get_running_loop())
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/absent") as channel:
            for _ in range(100):  # Another loop in this process may take a wake-up first.
                await channel.unary_unary("/absent/Absent")(b"").code()

    run_loop(scenario())
    assert reads


@pytest.mark.parametrize("pending", [0, 1, 2, 250])
def test_reader_gets_the_last_wakeup(pending):
    source, sink = socket.socketpair()
    with source, sink:
        source.setblocking(False)
        sink.send(b"1" * pending)

        def read():
            sink.send(b"!")
            received.append(source.recv(1_000))

        received = []
        wakeups._read_merged(source, read)
    assert received == [b"1!" if pending else b"!"]


def test_other_readers_lose_no_bytes(run):
    async def scenario():
        loop = asyncio.get_running_loop()
        wakeups.merge_grpc_wakeups(loop)
        source, sink = socket.socketpair()
        with source, sink:
            is_readable = asyncio.Event()
            loop.add_reader(source, is_readable.set)
            sink.send(b"abc")
            await is_readable.wait()
            loop.remove_reader(source)
            assert source.recv(10) == b"abc"

    run(scenario())
