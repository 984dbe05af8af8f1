"""`raftalloc mcp`: offer resource tools to a coding agent."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.extras import needs_extra
from raftalloc.client.model.names import check_name


@cluster_command
def mcp(
    connection: Connection,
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
            help="How long resources stay held after this process is killed.",
        ),
    ] = 15.0,
) -> None:
    """Serve resource tools to a coding agent, over the Model Context Protocol.

    An MCP client starts this command and talks to it on stdin and stdout. It
    runs no commands, and releases everything that it holds when it exits.
    """
    check_name(agent, field="agent", optional=True)
    check_name(agent_type, field="agent_type", optional=True)
    with needs_extra("raftalloc mcp", "mcp", "mcp"):
        from raftalloc.integrations.mcp.server import serve
    from raftalloc.integrations.mcp.tools import Tools
    from raftalloc.manager import ResourceManager

    async def run() -> None:
        # It connects on first use, so that the cluster may start after the agent.
        manager = ResourceManager(
            endpoints=connection.endpoints, tls=connection.tls(), timeout=connection.timeout
        )
        try:
            await serve(Tools(manager, agent_id=agent, agent_type=agent_type, lease_s=lease))
        finally:
            await manager.close()

    asyncio.run(run())
