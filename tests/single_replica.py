"""A cluster of one replica process, for synchronous fixtures."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftalloc.cli.local_cluster import LocalCluster


@contextmanager
def single_replica(project: Path) -> Iterator[LocalCluster]:
    """Run a replica on free ports, in `local` under the directory. It may not be ready yet."""
    cluster = LocalCluster.create(project / "local", replicas=1, any_ports=True)
    cluster.start()
    try:
        yield cluster
    finally:
        asyncio.run(cluster.stop())
