"""Run `raftalloc proxy` as a process, for a local cluster."""

import asyncio
import contextlib
import json
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.cli.local_cluster import LocalCluster


@contextlib.asynccontextmanager
async def run_proxy(
    cluster: LocalCluster, *arguments: str, **variables: str
) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    """Yield the process and its URL. It logs to proxy.log in the cluster's directory."""
    command = [sys.executable, "-m", "raftalloc.cli.main", "proxy", "--port=0", "--json"]
    variables |= {
        "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
        "RAFTALLOC_TLS_DIRECTORY": str(cluster.config.tls.directory),
    }
    log = cluster.directory / "proxy.log"
    with log.open("ab") as errors:
        process = await asyncio.create_subprocess_exec(
            *command,
            *arguments,
            stdout=asyncio.subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
            env=os.environ | variables,
        )
    try:
        line = await process.stdout.readline()
        assert b'"url"' in line, f"the proxy did not start: {line!r} {log.read_text()}"
        yield process, json.loads(line)["url"]
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
