"""Run `demo --ui`: a busy cluster and its web UI, until Ctrl-C."""

import asyncio
import shutil
import tempfile
from pathlib import Path

from raftalloc.cli import output
from raftalloc.cli.commands.cluster.ui import choose_port, connector, link_printer
from raftalloc.cli.commands.demo import showcase
from raftalloc.cli.commands.demo.traffic import Traffic
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.signals import run_until_signal
from raftalloc.client.client import TIMEOUT_S
from raftalloc.manager.managers import ResourceManager
from raftalloc.web.server import serve_ui


def run_with_ui(parent: Path, seed: int, *, keep: bool) -> None:
    """Run on a new cluster under `parent`. Its data is removed after Ctrl-C, unless `keep` is set."""
    parent.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="demo-", dir=parent)).resolve()

    async def run() -> None:
        async with LocalCluster.create(directory, cluster_id="demo", any_ports=True) as cluster:
            await run_until_signal(_serve(cluster, seed))

    asyncio.run(run())
    if keep:
        output.print_line(f"the data of this run is kept in {directory}")
    else:
        shutil.rmtree(directory)


async def _serve(cluster: LocalCluster, seed: int) -> None:
    output.print_line("starting three replicas, and filling them with nodes, quotas and jobs")
    cluster.start()
    await cluster.wait_responsive()
    leader = await cluster.wait_leader()
    endpoints = cluster.endpoints
    tls = cluster.tls
    async with ResourceManager(endpoints=endpoints, tls=tls, timeout=30) as manager:
        await showcase.set_up(manager)
        traffic = Traffic(manager.client, seed)
        await traffic.fill()
        output.print_line(
            f"to use the CLI: export RAFTALLOC_ENDPOINTS={','.join(endpoints)} "
            f"RAFTALLOC_TLS_DIRECTORY={cluster.config.tls.directory}\n"
            f"to see a failover: kill -9 {cluster.pid(leader)}\n"
            "to stop: Ctrl-C"
        )
        connect = connector(endpoints, tls, TIMEOUT_S)
        async with serve_ui(connect, link_printer(as_json=False), port=choose_port()):
            await traffic.run()
