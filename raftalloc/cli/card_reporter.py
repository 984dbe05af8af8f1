"""A process that reports this machine's GPUs to a local cluster (`raftalloc up`), given the cluster's directory."""

import asyncio
import json
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, override

from raftalloc.agent.busy_cards import BusyCardReporter
from raftalloc.agent.card_monitor import CardMonitor
from raftalloc.agent.card_offer import CardOffer
from raftalloc.agent.node import DISCOVERY_INTERVAL_S
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.api.v1 import fleet_pb2

INTERVAL_S: Final = 3.0
_CALL_TIMEOUT_S: Final = 10.0
_OFFER_FILE: Final = "offer.json"

_log = logging.getLogger("raftalloc.cli.card_reporter")


def record_offer(cluster: LocalCluster, node_id: str) -> None:
    """Save the node ID and visible GPUs, because a later `up` may start the reporter in another environment."""
    offer = {"node_id": node_id, "visible": os.environ.get("CUDA_VISIBLE_DEVICES")}
    (cluster.directory / _OFFER_FILE).write_text(json.dumps(offer))


def _read_offer(directory: Path) -> CardOffer | None:
    with suppress(OSError, ValueError, TypeError):
        return CardOffer(**json.loads((directory / _OFFER_FILE).read_text()))
    return None


class _BusyOnlyMonitor(CardMonitor):
    """Omits idle times, which would overwrite the longer ones that the running reporter has measured."""

    @override
    def describe(self, node: fleet_pb2.Node) -> fleet_pb2.NodeUse:
        use = super().describe(node)
        use.ClearField("idle_ms")
        return use


async def start_reporting(cluster: LocalCluster, *, restart: bool) -> None:
    """Send a first report, so that the very first job avoids busy cards, and start the process.

    A running process holds the idle times, so only a `restart`, as for an upgrade, replaces it.
    """
    keeps_process = not restart and bool(cluster.card_reporter and cluster.card_reporter.alive())
    monitor = _BusyOnlyMonitor() if keeps_process else CardMonitor()
    await monitor.measure()
    reporter = BusyCardReporter(monitor)
    with suppress(RaftallocError):  # The process tries again, and logs the error.
        async with cluster.client(timeout=_CALL_TIMEOUT_S) as client:
            await reporter.report(client)
    # Either suffices: GPUs may be registered later, and at boot their driver may load later.
    is_registered = bool(reporter.node_id)
    if not keeps_process and (is_registered or monitor.gpus):
        cluster.start_card_reporter()


async def _report_until_stopped(directory: Path) -> None:
    monitor = CardMonitor()
    reporter = BusyCardReporter(monitor)
    offer = _read_offer(directory)
    next_offer_at = loop_time() + DISCOVERY_INTERVAL_S
    is_in_outage = False
    # Measure first. A report without a measurement would mark busy GPUs as free.
    await asyncio.gather(monitor.measure(), asyncio.sleep(INTERVAL_S))
    monitoring = asyncio.create_task(monitor.run())
    while cluster := _find_own_cluster(directory):
        latest = _read_offer(directory)
        if latest and not _is_same_offer(latest, offer):  # A later `up` has registered the machine.
            offer, reporter = latest, BusyCardReporter(monitor)
        try:
            # A new client each time follows renewed certificates.
            async with cluster.client(timeout=_CALL_TIMEOUT_S) as client:
                await reporter.report(client)
                if offer and loop_time() >= next_offer_at:
                    next_offer_at = loop_time() + DISCOVERY_INTERVAL_S
                    await offer.update(client, monitor.gpus)
            is_in_outage = False
        except RaftallocError as error:
            if not is_in_outage:  # Log once per outage.
                _log.warning("cannot report the GPUs: %s", error)
            is_in_outage = True
        await asyncio.sleep(INTERVAL_S)
    monitoring.cancel()


def _is_same_offer(offer: CardOffer, other: CardOffer | None) -> bool:
    return other is not None and (offer.node_id, offer.visible) == (other.node_id, other.visible)


def _find_own_cluster(directory: Path) -> LocalCluster | None:
    """Return the cluster, or None if it has stopped or this process is no longer its reporter."""
    cluster = LocalCluster.find(directory, needs_config=False)
    if cluster is None or cluster.card_reporter is None or not cluster.running():
        return None
    return cluster if cluster.card_reporter.pid == os.getpid() else None


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    asyncio.run(_report_until_stopped(Path(sys.argv[1])))
