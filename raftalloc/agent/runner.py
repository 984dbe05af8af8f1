"""Run the node agent as a process, for `raftalloc agent` and `python -m raftalloc.agent`."""

import asyncio
import logging
import signal
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from raftalloc.agent.machine import discover
from raftalloc.agent.node import NodeAgent
from raftalloc.agent.offer import offering
from raftalloc.agent.registration import build_report, merge_locally
from raftalloc.agent.utilization import UtilizationMeter
from raftalloc.api.v1 import fleet_pb2

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.client.client import Client


@dataclass(frozen=True, slots=True)
class AgentRunner:
    """An agent's settings. `attributes` and `capacity` (canonical units) override discovery."""

    node_id: str
    attributes: Mapping[str, str]
    capacity: Mapping[str, int]
    disk_path: str
    measure: bool

    def preview(self) -> fleet_pb2.RegisterNodeRequest:
        """Return the registration that `run` would give a new node."""
        machine = discover(disk_path=self.disk_path)
        source = fleet_pb2.NodeMerge.SOURCE_AGENT
        return merge_locally(
            build_report(machine, source, self.node_id, self.attributes, self.capacity)
        )

    async def run(self, client: Client) -> None:
        """Register the node and send heartbeats until SIGTERM or SIGINT, logging to stderr."""
        logging.basicConfig(
            level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s"
        )
        meter = UtilizationMeter(disk_path=self.disk_path)
        agent = NodeAgent(
            client,
            node_id=self.node_id,
            attributes=self.attributes,
            capacity=self.capacity,
            discover_machine=partial(discover, disk_path=self.disk_path),
            sample_utilization=meter.sample if self.measure else None,
        )
        stopped = asyncio.Event()
        for signum in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(signum, stopped.set)
        async with offering(client):
            await agent.start()
        tasks = [asyncio.create_task(agent.wait()), asyncio.create_task(stopped.wait())]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await agent.stop()
        tasks[1].cancel()
        await tasks[0]  # Propagate the agent's error, if any.
