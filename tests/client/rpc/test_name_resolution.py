"""A gRPC channel follows a DNS name that disappears and returns with another address."""

import asyncio
import socket
import struct
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from tests.conftest import Ports, Run

TYPE_A = b"\0\1"
NXDOMAIN = 3
ATTEMPTS_MAX = 200
"""At 50 ms each, fewer than fit into gRPC's default of 30 s between lookups."""


class NameServer(asyncio.DatagramProtocol):
    """Resolves every name to `address`, or to nothing if that is empty."""

    address = ""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        question = data[12 : data.index(0, 12) + 5]
        record = b""
        if self.address and question[-4:-2] == TYPE_A:
            record = struct.pack(">HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(self.address)
        flags = 0x8180 | (0 if self.address else NXDOMAIN)
        header = data[:2] + struct.pack(">5H", flags, 1, bool(record), 0, 0)
        self.transport.sendto(header + question + record, addr)


async def check(transport: GrpcTransport) -> None:
    request, response = health_pb2.HealthCheckRequest(), health_pb2.HealthCheckResponse
    await transport.unary("/grpc.health.v1.Health/Check", request, response, timeout=30)


async def connects(transport: GrpcTransport) -> bool:
    for _ in range(ATTEMPTS_MAX):
        try:
            await check(transport)
        except Unavailable, OutcomeUnknown:
            await asyncio.sleep(0.05)
        else:
            return True
    return False


def test_a_name_is_resolved_again_after_a_failure(run: Run, free_ports: Ports):
    (port,) = free_ports(1)

    async def scenario() -> None:
        udp, names = await asyncio.get_running_loop().create_datagram_endpoint(
            NameServer, local_addr=("127.0.0.1", 0)
        )
        # The authority of the target directs gRPC to this name server.
        transport = GrpcTransport(
            f"dns://127.0.0.1:{udp.get_extra_info('sockname')[1]}/n1.test:{port}"
        )
        try:
            with pytest.raises(Unavailable):  # Not OutcomeUnknown: nothing was sent.
                await check(transport)
            for address in ("127.0.0.2", "127.0.0.3"):
                names.address = address
                server = grpc.aio.server()
                health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)
                server.add_insecure_port(f"{names.address}:{port}")
                await server.start()
                try:
                    assert await connects(transport)
                finally:
                    await server.stop(None)
        finally:
            await transport.close()
            udp.close()

    run(scenario())
