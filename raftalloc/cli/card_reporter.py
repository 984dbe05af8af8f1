"""The process that reports busy GPUs to a cluster from `up`. Its argument is the cluster's directory."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftalloc.agent.busy_cards import BusyCardReporter
from raftalloc.agent.devices import has_gpus
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.errors import RaftallocError

INTERVAL_S: Final = 3.0
_CALL_S: Final = 10.0

_log = logging.getLogger("raftalloc.cli.card_reporter")


async def start_reporting(cluster: LocalCluster) -> None:
    """Send a first report, so that the very first job avoids busy cards, and start the process."""
    reporter = BusyCardReporter()
    with suppress(RaftallocError):  # The process tries again, and logs the error.
        async with cluster.client(timeout=_CALL_S) as client:
            await reporter.report(client)
    # The cards may be registered later. At boot, it is the driver that may come later.
    is_registered = bool(reporter.node_id)
    if is_registered or await asyncio.to_thread(has_gpus):
        cluster.start_card_reporter()


async def _report_until_stopped(directory: Path) -> None:
    reporter = BusyCardReporter()
    has_failed = False
    await asyncio.sleep(INTERVAL_S)
    while cluster := _find_own_cluster(directory):
        try:
            # A new client each time follows renewed certificates.
            async with cluster.client(timeout=_CALL_S) as client:
                await reporter.report(client)
            has_failed = False
        except RaftallocError as error:
            if not has_failed:  # Log once per outage.
                _log.warning("cannot report busy GPUs: %s", error)
            has_failed = True
        await asyncio.sleep(INTERVAL_S)


def _find_own_cluster(directory: Path) -> LocalCluster | None:
    """Return None once the cluster has stopped or has another reporter. The next `up` starts one."""
    cluster = LocalCluster.find(directory, needs_config=False)
    if cluster is None or cluster.card_reporter is None or not cluster.running():
        return None
    return cluster if cluster.card_reporter.pid == os.getpid() else None


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    asyncio.run(_report_until_stopped(Path(sys.argv[1])))
