"""Readers and watchers, whose observations the checker compares with the log."""

import asyncio
import contextlib
import json
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2, rollups_pb2, usage_pb2
from raftalloc.cli.commands.demo.collect import READ_THIS_REPLICA
from raftalloc.errors import InvalidRequest
from tools.chaos.calls import CALL_SECONDS, EXPECTED
from tools.chaos.history import PROGRESS
from tools.chaos.load import PROBE_AGENT

if TYPE_CHECKING:
    from raftalloc.cli.local_cluster import LocalCluster
    from raftalloc.client.client import Client
    from tools.chaos.calls import Calls

TENANT: Final = "lab"
WATCHES: Final = {
    "all": events_pb2.EventFilter(),
    "probes": events_pb2.EventFilter(agent_id=PROBE_AGENT),
    "queue": events_pb2.EventFilter(types=["Queued", "Withdrawn"]),
    TENANT: events_pb2.EventFilter(types=["Granted"]),
}
"""The tenant's watch must deliver only the tenant's own grants."""
READ_SECONDS: Final = 0.1
RECONNECT_SECONDS: Final = 180.0
_UTILIZATION: Final = "/raftalloc.api.v1.Usage/Utilization"
_ROLLUPS: Final = "/raftalloc.api.v1.Usage/Rollups"


class Observers:
    """`progress` holds the index that each running watch has reached."""

    def __init__(self, calls: Calls, cluster: LocalCluster) -> None:
        """Reads go straight to each replica, so that they also reach a leader that is cut off."""
        self.progress: dict[str, int] = {}
        self._calls = calls
        self._cluster = cluster

    async def read(self, replica: str) -> None:
        """Send linearizable reads to one replica until cancelled."""
        calls, request = self._calls, usage_pb2.UtilizationRequest()
        while True:
            floor = calls.floor
            with contextlib.suppress(*EXPECTED):
                usage, _ = await self._cluster.transport(replica).unary(
                    _UTILIZATION, request, usage_pb2.UtilizationResponse, timeout=1.0
                )
                memory = sum(each.used for each in usage.kinds if each.kind == "memory")
                row = (usage.index, floor, replica, usage.active_allocations, memory)
                calls.history.add("reads", *row)
                calls.floor = max(calls.floor, usage.index)
            await asyncio.sleep(READ_SECONDS)

    async def watch(self, name: str, client: Client) -> None:
        """Follow the log from its start until cancelled. The client resumes after failures."""
        history, self.progress[name] = self._calls.history, 0
        request = events_pb2.WatchRequest(from_index=1, filter=WATCHES[name])
        stream = client.events.watch(request, timeout=RECONNECT_SECONDS)
        async with contextlib.aclosing(stream):
            async for response in stream:
                for each in response.events:
                    history.add(
                        "deliveries", name, each.index, each.sequence, each.type, each.subject
                    )
                history.add("deliveries", name, response.index, PROGRESS, "", 0)
                self.progress[name] = response.index

    async def read_rollups(self, replica: str, until_ms: int) -> bool:
        """Record one replica's totals since the start. Return False if they are not final yet."""
        request = rollups_pb2.RollupsRequest(
            measures=["grants", "allocated"], group_by=["agent_type", "kind"], until_ms=until_ms
        )
        try:
            response, _ = await self._cluster.transport(replica).unary(
                _ROLLUPS,
                request,
                rollups_pb2.RollupsResponse,
                timeout=CALL_SECONDS,
                metadata=READ_THIS_REPLICA,
            )
        except InvalidRequest as error:
            if error.field != "until_ms":
                raise
            return False  # That time is still in the future for a replica that replays its log.
        if response.final_until_ms < until_ms:
            return False
        # A row without a kind counts grants, and the others hold the allocated amount.
        totals = {"/".join(row.group): sum(map(int, row.values)) for row in response.rows}
        self._calls.history.add("rollups", response.until_ms, replica, json.dumps(totals))
        return True
