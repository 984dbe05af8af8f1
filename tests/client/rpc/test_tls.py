"""Client errors for a server certificate that does not cover the dialled host."""

import asyncio
from typing import TYPE_CHECKING

import grpc
import pytest

from raftalloc.client.client import Client
from raftalloc.errors import Unavailable
from raftalloc.security.names import REPLICA, Identity
from tools.support.certificates import Authority

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run


def test_hostname_mismatch_fails_at_once_with_a_remedy(tmp_path: Path, run: Run):
    authority = Authority(tmp_path, "g")
    pem = authority.files(Identity("g", REPLICA, "n1"), "n1", addresses=["10.0.0.1"]).read()

    async def scenario() -> None:
        server = grpc.aio.server()
        credentials = grpc.ssl_server_credentials(
            [(pem.key, pem.certificate)], pem.ca, require_client_auth=True
        )
        port = server.add_secure_port("127.0.0.1:0", credentials)
        await server.start()
        try:
            for host, message in (
                ("localhost", f"not valid for localhost; use 127.0.0.1:{port}"),
                (
                    "127.0.0.1",
                    "not valid for 127.0.0.1; on the server, run: .* issue --force --san 127.0.0.1",
                ),
            ):
                async with Client(
                    [f"{host}:{port}"], tls=authority.client("a"), timeout=60
                ) as client:
                    with pytest.raises(Unavailable, match=message):
                        await asyncio.wait_for(client.usage.utilization(), 20)
        finally:
            await server.stop(None)

    run(scenario())
