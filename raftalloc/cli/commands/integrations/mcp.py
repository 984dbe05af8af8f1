"""`raftalloc mcp`: offer resource tools to a coding agent."""

import asyncio
from typing import Annotated

import typer

from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.connection import (
    TIMEOUT_SECONDS,
    ClusterConfig,
    Endpoint,
    Timeout,
    find_cluster,
    local_command,
)
from raftalloc.cli.extras import needs_extra
from raftalloc.client.model.names import check_name
from raftalloc.config import load_config
from raftalloc.security.files import TlsFiles


@local_command
def mcp(
    as_json: bool,  # noqa: ARG001 - every command accepts --json
    agent: Annotated[
        str, typer.Option("--agent", "-a", help="ID of the requesting agent. Default: mcp_PID.")
    ] = "",
    agent_type: Annotated[
        str,
        typer.Option(
            "--type", help="Agent type whose quota is charged. Default: mcp, or your only quota."
        ),
    ] = "",
    lease: Annotated[
        float,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(1),
            help="How long resources stay held after this process is killed. A waiting request can take twice as long.",
        ),
    ] = 15.0,
    endpoint: Endpoint = None,
    cluster_config: ClusterConfig = None,
    timeout: Timeout = TIMEOUT_SECONDS,
) -> None:
    """Serve resource tools to a coding agent, over the Model Context Protocol.

    An MCP client starts this command and talks to it on stdin and stdout. It
    runs no commands, and releases everything that it holds when it exits.
    """
    check_name(agent, field="agent", optional=True)
    check_name(agent_type, field="agent_type", optional=True)
    if cluster_config is not None:
        load_config(cluster_config, embedded=True)  # Report a mistake in it at once.
    with needs_extra("raftalloc mcp", "mcp", "mcp"):
        from raftalloc.integrations.mcp.server import serve
    from raftalloc.integrations.mcp.tools import Tools
    from raftalloc.manager import ResourceManager

    managers: dict[object, ResourceManager] = {}

    def find_manager() -> ResourceManager:
        found = find_cluster(cluster_config, endpoint)
        tls = found.tls()
        key = found.endpoints, tls, _read_ca(tls)
        if key not in managers:
            managers[key] = ResourceManager(endpoints=found.endpoints, tls=tls, timeout=timeout)
        return managers[key]

    async def run() -> None:
        try:
            await serve(Tools(find_manager, agent_id=agent, agent_type=agent_type, lease_s=lease))
        finally:
            await asyncio.gather(*(manager.close() for manager in managers.values()))

    asyncio.run(run())


def _read_ca(tls: TlsFiles | None) -> bytes:
    """Return what tells a new cluster from a deleted one with the same directory and ports."""
    return tls.read().ca if tls else b""
