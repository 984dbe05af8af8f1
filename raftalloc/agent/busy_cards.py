"""Report the busy and idle GPUs of a machine that has no node agent. This reports no other load."""

import math
from typing import TYPE_CHECKING, Final

from raftalloc.agent.offer import find_own_node_id
from raftalloc.agent.registration import find_node
from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.rpc.timers import loop_time

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.agent.card_monitor import CardMonitor
    from raftalloc.client.client import Client

SEARCH_INTERVAL_S: Final = 60.0
"""The time between listings of the fleet, for a node that is not named after this machine."""
AGENT_DELAY_S: Final = 20.0
"""The time in which a running agent's report reaches the log: a heartbeat, and the leader's next flush."""


class BusyCardReporter:
    """Keeps the busy marks and idle times of this machine's node up to date.

    Attributes:
        node_id: The node that had this machine's GPUs at the last report, or "".
    """

    def __init__(self, monitor: CardMonitor) -> None:
        self._monitor = monitor
        self.node_id = ""
        self._next_search_at = -math.inf
        self._outdated_since = math.inf

    async def report(self, client: Client) -> None:
        """Send the monitor's latest readings, unless an agent does. Call this every few seconds."""
        node = await self._find_node(client)
        self.node_id = node.node_id if node and node.devices else ""
        # A report is also a heartbeat, which would hide the failure of an agent that the node depends on.
        if node is None or not (node.devices and node.static):
            return
        use = self._monitor.describe(node)
        use.only_fills = not self._is_report_due(node, use.busy_devices)
        # The agent whose load the node shows may have stopped, and only a reading returns a card.
        if not use.only_fills or any(device.withheld for device in node.devices):
            request = fleet_pb2.HeartbeatRequest(node_ids=[node.node_id], measured=[use])
            await client.fleet.heartbeat(request)

    async def _find_node(self, client: Client) -> fleet_pb2.Node | None:
        node_id = self.node_id or await find_own_node_id(client, only_named=True)
        if not node_id and loop_time() >= self._next_search_at:
            node_id = await find_own_node_id(client)
            self._next_search_at = loop_time() + SEARCH_INTERVAL_S
        return await find_node(client, node_id) if node_id else None

    def _is_report_due(self, node: fleet_pb2.Node, busy: Collection[int]) -> bool:
        is_outdated = any(
            device.busy != (number in busy)
            for number, device in enumerate(node.devices)
            if not (device.used or device.withheld)
        )
        self._outdated_since = min(self._outdated_since, loop_time()) if is_outdated else math.inf
        # A report would erase the load that an agent or a program has sent, so wait until that is gone.
        return not node.measured or loop_time() - self._outdated_since >= AGENT_DELAY_S
