"""Calls forwarded to a replica that does not respond."""

import asyncio
import socket
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
from grpc_health.v1 import health, health_pb2_grpc

from raftalloc.errors import OutcomeUnknown
from raftalloc.server.rpc import Call, Route
from raftalloc.server.transport.forward import Forwarder
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.transport.leader_probe import LeaderProbe

SUCCESSOR = "this replica"


@asynccontextmanager
async def forwarded(route):
    """Yield a forwarded call that is answered once `respond` is set."""
    received, respond = asyncio.Event(), asyncio.Event()

    async def handle(request, _context):
        received.set()
        await respond.wait()
        return request

    server, forwarder = grpc.aio.server(), Forwarder()
    server.add_registered_method_handlers("S", {"M": grpc.unary_unary_rpc_method_handler(handle)})
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        rpc = SimpleNamespace(path="/S/M", route=route)
        task = asyncio.create_task(forwarder.unary(address, rpc, b"reply", Call()))
        await received.wait()
        yield SimpleNamespace(task=task, forwarder=forwarder, address=address, respond=respond)
    finally:
        await forwarder.close()
        await server.stop(None)


async def probe(forwarder, leaders):
    """Run the probe for one interval under each leader."""
    first, *later = leaders
    leadership = SimpleNamespace(leader_address=first, own_address=SUCCESSOR)

    async def sleep(_seconds):
        leadership.leader_address = later.pop(0)

    with pytest.raises(IndexError):
        await LeaderProbe(leadership, forwarder).run(SimpleNamespace(sleep=sleep, monotonic=float))


@pytest.mark.parametrize("route", [Route.LEADER, Route.READ])
def test_call_fails_once_its_leader_has_been_replaced(run, route):
    async def scenario():
        async with forwarded(route) as call:
            await probe(call.forwarder, [call.address, SUCCESSOR, SUCCESSOR])
            with pytest.raises(OutcomeUnknown, match="former leader"):
                await call.task

    run(scenario())


@pytest.mark.parametrize(
    ("route", "leaders"),
    [(Route.LEADER, [SUCCESSOR]), (Route.LEADER, ["", "", ""]), (Route.LOCAL, [SUCCESSOR] * 3)],
    ids=["just replaced", "no successor", "not meant for the leader"],
)
def test_other_calls_keep_waiting(run, route, leaders):
    async def scenario():
        async with forwarded(route) as call:
            await probe(call.forwarder, [call.address, call.address, *leaders])
            call.respond.set()
            assert await call.task == b"reply"

    run(scenario())


def test_call_cancelled_by_its_caller_stays_cancelled(run):
    async def scenario():
        async with forwarded(Route.LEADER) as call:
            call.task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call.task

    run(scenario())


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("hangs", [True, False])
def test_dns_failure_is_no_outage_while_connected(run, monkeypatch, hangs, is_connected):
    finished = threading.Event()

    def getaddrinfo(*_, **__):
        if hangs:
            finished.wait()
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(Forwarder, "is_connected", lambda *_: is_connected)
    try:
        assert run(Forwarder().accepts_connections("n1.invalid:7001", 0.05)) == is_connected
    finally:
        finished.set()


@pytest.mark.parametrize(
    ("identity", "is_accepted"),
    [("n2", True), ("n1", False), ("", False)],
    ids=["same", "another", "no replica"],
)
def test_another_replica_does_not_answer_for_a_learner(run, identity, is_accepted):
    async def scenario():
        server, forwarder = grpc.aio.server(), Forwarder()
        servicer = health.aio.HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
        if identity:
            await GrpcServer.identify_as(SimpleNamespace(_health=servicer), identity)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        try:
            assert await forwarder.answers_as("n2", address, 30) == is_accepted
        finally:
            await forwarder.close()
            await server.stop(None)

    run(scenario())
