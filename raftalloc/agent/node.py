"""Keep this machine registered as a node.

The agent sends heartbeats as rarely as leaves time for a retry, and registers again if the cluster
has forgotten the node or the machine has changed. It retries indefinitely while there is no leader;
the cluster does not count that time against the timeout.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.agent.card_changes import describe_card_changes
from raftalloc.agent.card_fill import filled_units
from raftalloc.agent.card_monitor import CardMonitor
from raftalloc.agent.machine import Machine, discover
from raftalloc.agent.registration import build_report, report_as_program
from raftalloc.agent.threads import in_daemon_thread
from raftalloc.api.machine_identity import HOSTNAME
from raftalloc.api.node_values import to_layer
from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.rpc.timers import loop_time
from raftalloc.core.model.resources.card_identity import INDICES_ATTRIBUTE
from raftalloc.errors import InvalidRequest, OutcomeUnknown, RaftallocError, Rejected, Unavailable
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from raftalloc.client.client import Client

UtilizationSampler = Callable[[Mapping[str, int], float], Mapping[str, int]]

RETRY_MARGIN_S: Final = 4.0
"""The part of the heartbeat timeout that is kept for retries."""
INTERVAL_S_MIN: Final = 0.05
DISCOVERY_INTERVAL_S: Final = 60.0
CARD_REPORT_INTERVAL_S: Final = 6.0
"""The most time between heartbeats that carry readings, so that a free card returns within ten seconds."""
CARD_CHECK_S: Final = 1.0
"""How often the agent looks for a card whose processes have changed, which it reports at once."""

_log = logging.getLogger(__name__)


def heartbeat_interval(timeout_s: float) -> float:
    """Return the seconds between heartbeats: between a third and 60% of the timeout."""
    return max(min(timeout_s - RETRY_MARGIN_S, 0.6 * timeout_s), timeout_s / 3, INTERVAL_S_MIN)


class NodeAgent:
    """Registration and heartbeat loop for one machine. Call `start` and `stop` once each."""

    def __init__(
        self,
        client: Client,
        *,
        node_id: str = "",
        attributes: Mapping[str, str] | None = None,
        capacity: Mapping[str, int] | None = None,
        discover_machine: Callable[[], Machine] = discover,
        sample_utilization: UtilizationSampler | None = None,
        source: fleet_pb2.NodeMerge.Source.ValueType = fleet_pb2.NodeMerge.SOURCE_AGENT,
    ) -> None:
        """Configure the agent without contacting the cluster.

        `node_id` defaults to the hostname. `attributes` and `capacity` (canonical units) override
        discovered values. `sample_utilization`, normally `UtilizationMeter.sample`, supplies the
        measurements sent with each heartbeat; None disables them, and those of the GPUs.
        """
        self._client = client
        self._configured_id = check_name(node_id, field="node_id", optional=True)
        self._attributes = {
            check_name(key, field="attributes"): check_name(
                value, field=f"attributes.{key}", optional=True
            )
            for key, value in (attributes or {}).items()
        }
        self._capacity = dict(capacity or {})
        self._discover_machine = discover_machine
        self._sample_utilization = sample_utilization
        self._source = source
        self._registered_capacity: Mapping[str, int] = {}
        self._node = fleet_pb2.Node()
        self._notes: list[str] = []
        self._registration: fleet_pb2.RegisterNodeRequest | None = None
        self._interval_s = INTERVAL_S_MIN
        self._timeout_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._discovery: asyncio.Future[Machine] | None = None
        self._next_discovery_at = 0.0
        self._cards = CardMonitor()
        self._card_users: set[tuple[str, int]] = set()
        self._monitoring: asyncio.Task[None] | None = None

    @property
    def node_id(self) -> str:
        """The registered node ID, or an empty string before `start`."""
        return self._registration.node_id if self._registration is not None else ""

    @property
    def hostname(self) -> str:
        """The node's host name. It differs from this process's in a container, or after a rename."""
        return self._node.attributes.get(HOSTNAME, "")

    async def start(self) -> None:
        """Register the node, then send heartbeats in the background.

        Raises `Rejected`, `InvalidRequest` or `Unavailable` if registration fails.
        """
        if self._task is not None:
            raise InvalidRequest("NodeAgent", "is already started", "create a new NodeAgent")
        if self._sample_utilization is not None:
            # Waiting work may start at the registration, and is judged by the reading before it.
            await self._cards.measure()
        await self.register()
        if self._measures_cards and self._timeout_s:
            with suppress(Unavailable, OutcomeUnknown):
                await self._heartbeat()
        self._task = asyncio.create_task(self._run(), name=f"node-agent-{self.node_id}")

    async def stop(self) -> None:
        """Stop sending heartbeats. The node stays registered."""
        task = self._task
        self._task = None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def wait(self) -> None:
        """Wait until the agent stops, raising the error if the cluster rejected the node."""
        task = self._task
        if task is not None:
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    async def register(self) -> None:
        """Discover the machine's current capacity and register it."""
        await self._register(await in_daemon_thread(self._discover_machine))

    async def _register(self, machine: Machine) -> None:
        request = self._build_report(machine)
        if self._registration is not None:
            request.merge.previous.CopyFrom(self._registration.merge.discovered)
        is_program = self._source == fleet_pb2.NodeMerge.SOURCE_PROGRAM
        if is_program:
            response = await report_as_program(self._client, request)
        else:
            response = await self._client.fleet.register_node(request)
        if response.node.node_id not in ("", request.node_id):
            _log.warning(
                "this machine is already node %s, so %s is not added",
                response.node.node_id,
                request.node_id,
            )
            request.node_id = response.node.node_id
        for note in (*describe_card_changes(response), *response.notes, *response.budget_warnings):
            if note not in self._notes:
                _log.warning("%s", note)
        self._notes = list(response.notes)
        self._registration, self._registered_capacity = request, dict(response.node.capacity)
        self._node = response.node
        self._timeout_s = response.heartbeat_timeout_ms / 1000
        self._interval_s = heartbeat_interval(self._timeout_s)
        if self._measures_cards:
            self._interval_s = min(self._interval_s, CARD_REPORT_INTERVAL_S)
        _log.info("registered node %s with capacity %s", request.node_id, self._registered_capacity)
        self._log_kept_values(request, response.node)

    def _log_kept_values(
        self, request: fleet_pb2.RegisterNodeRequest, node: fleet_pb2.Node
    ) -> None:
        """Warn about values that had no effect. A program expects its report to be overridden."""
        sent = to_layer(request)
        actual = to_layer(node)
        if self._source == fleet_pb2.NodeMerge.SOURCE_AGENT:
            discovered = (
                node.discovered if node.HasField("discovered") else request.merge.discovered
            )
            sent = to_layer(discovered) | sent
            if node.static:
                _log.warning(
                    "node %s is static and will never be marked lost; to change that, run "
                    "`raftalloc node register %s --heartbeat`",
                    node.node_id,
                    node.node_id,
                )
        kept = [key for key in sent if (actual.get(key) or "0") != (sent[key] or "0")]
        if kept:
            _log.warning(
                "node %s keeps its earlier %s; see `raftalloc node register --help`",
                request.node_id,
                ", ".join(sorted(kept)),
            )

    @property
    def _measures_cards(self) -> bool:
        return self._sample_utilization is not None and bool(self._node.devices)

    def _build_report(self, machine: Machine) -> fleet_pb2.RegisterNodeRequest:
        return build_report(
            machine,
            self._source,
            self.node_id or self._configured_id,
            self._attributes,
            self._capacity,
        )

    async def _run(self) -> None:
        leave_trace()
        try:
            await self._heartbeat_loop()
        finally:
            for background in self._monitoring, self._discovery:
                if background is not None:
                    background.cancel()

    async def _heartbeat_loop(self) -> None:
        loop = asyncio.get_running_loop()
        self._next_discovery_at = loop.time() + DISCOVERY_INTERVAL_S
        in_outage = False
        sent_at = loop.time()
        while self._timeout_s:  # A program has none on a node that another principal reports.
            if self._measures_cards and self._monitoring is None:
                self._monitoring = asyncio.create_task(self._cards.run())
            pause_s = min(self._interval_s, RETRY_MARGIN_S / 2) if in_outage else self._interval_s
            await self._pause(max(sent_at + pause_s - loop.time(), INTERVAL_S_MIN))
            sent_at = loop.time()
            try:
                await self._heartbeat()
                await self._advance_discovery()
            except (Unavailable, OutcomeUnknown) as error:
                if not in_outage:  # Log once per outage.
                    _log.warning("heartbeat for node %s failed: %s", self.node_id, error)
                in_outage = True
            except RaftallocError:
                _log.exception("the cluster rejected node %s", self.node_id)
                raise
            else:
                if in_outage:
                    _log.info("heartbeats for node %s resumed", self.node_id)
                in_outage = False

    async def _pause(self, seconds: float) -> None:
        """Wait for the next heartbeat, or until a process has come to a card or left it.

        One that has left may free a withheld card, and one that has come must not count against the next grant.
        """
        until = loop_time() + seconds
        while self._monitoring is not None and until - loop_time() > CARD_CHECK_S:
            await asyncio.sleep(CARD_CHECK_S)
            if self._card_users != self._list_card_users():
                return
        await asyncio.sleep(max(until - loop_time(), 0))

    def _list_card_users(self) -> set[tuple[str, int]]:
        """Return each filled card with its processes, and with 0 for those that the driver hides."""
        filled = filter(filled_units, self._cards.gpus)
        return {(gpu.uuid, pid) for gpu in filled for pid in (0, *gpu.process_ids)}

    async def _heartbeat(self) -> None:
        """Send one heartbeat, and register again if the node is unknown to the cluster."""
        request = fleet_pb2.HeartbeatRequest(node_ids=[self.node_id])
        self._card_users = self._list_card_users()
        if self._sample_utilization is not None:
            now = asyncio.get_running_loop().time()
            shares = await asyncio.to_thread(
                self._sample_utilization, self._registered_capacity, now
            )
            use = fleet_pb2.NodeUse(node_id=self.node_id, shares=shares)
            if self._cards.share is not None:
                use.shares["gpu"] = round(self._cards.share)
            if INDICES_ATTRIBUTE in self._node.attributes:
                use.MergeFrom(self._cards.describe(self._node))
            if use.shares or use.idle_ms:
                request.measured.append(use)
        timeout = max(self._timeout_s - self._interval_s, RETRY_MARGIN_S) / 2
        response = await self._client.fleet.heartbeat_in_background(
            request, ttl=self._timeout_s, timeout=timeout
        )
        if response.unknown_node_ids:
            _log.warning("node %s is no longer registered; registering again", self.node_id)
            await self.register()

    async def _advance_discovery(self) -> None:
        """Start a discovery that is due, or use a finished one. Heartbeats never wait for the driver."""
        if self._discovery is not None and self._discovery.done():
            machine = self._discovery.result()
            self._discovery = None
            await self._register_if_changed(machine)
        if self._discovery is None and loop_time() >= self._next_discovery_at:
            self._next_discovery_at = loop_time() + DISCOVERY_INTERVAL_S
            self._discovery = in_daemon_thread(self._discover_machine)

    async def _register_if_changed(self, machine: Machine) -> None:
        """Pick up changes such as added memory, a lowered cgroup limit or a failed card."""
        assert self._registration is not None, "the loop starts after the first registration"
        old = self._registration.merge.discovered
        new = self._build_report(machine).merge.discovered
        if new != old or self._notes:  # A card that was kept or left out may now be free.
            try:
                await self._register(machine)
            except Rejected as error:
                # If a grant took a card first, the next round retries.
                if error.field != "devices":
                    raise
