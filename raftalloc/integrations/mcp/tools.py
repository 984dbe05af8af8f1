"""The behaviour of the MCP tools, without the protocol.

A request runs in a task of its own, so it keeps its place in the queue when a tool call ends or is
cancelled. A *ticket* tracks it, pending or granted. Tools name it by the cluster's request ID, which no
other request has, even after this server restarts.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.gpu_cards import card_sizes, list_cards
from raftalloc.api.labels import PROJECT_LABEL
from raftalloc.api.machine_identity import HOSTNAME
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.cleanup import CLEANUP_TIMEOUT_S
from raftalloc.client.handles.environment import job_variables
from raftalloc.client.handles.holders import describe_agents
from raftalloc.client.handles.lost_grants import for_other_processes
from raftalloc.client.handles.own_quota import find_own_quota
from raftalloc.client.handles.pinning import unknown_host
from raftalloc.client.handles.variables import supplier_variables
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.client.model.placement import Terms
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.errors import InvalidRequest, RaftallocError, Unavailable
from raftalloc.values.quantities import to_whole_units
from raftalloc.values.times import to_wait_ms

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.manager import ResourceManager

Result = dict[str, Any]
Report = Callable[[float, str], Awaitable[None]]
"""Receives the seconds that a call has waited, and a message."""

AGENT_TYPE: Final = "mcp"
UNCOLLECTED_S: Final = 300.0
"""How long a grant is kept if no call comes for it, as when the agent has forgotten its request."""
ABANDONED_S: Final = 10.0
"""The same, if the last call for it was cancelled or failed."""
PROGRESS_INTERVAL_S: Final = 5.0
TICKETS_MAX: Final = 64
_UNLIMITED_MS: Final = to_wait_ms(True, field="wait")
_FIRST_ANSWER_S: Final = 1.0
_POLL_S: Final = 0.2
_PROVIDERS_MAX: Final = 20
_PROJECT_LENGTH_MAX: Final = 64
_TICKET_LABEL: Final = "mcp.ticket"


@dataclass(slots=True, eq=False)
class _Ticket:
    """One request.

    `callers` counts the calls that are waiting for it. It `has_owner` once a call has returned its ID.
    It has several `ids` if it lapsed in the queue and was submitted again.
    """

    manager: ResourceManager
    client: Client
    options: Mapping[str, Any]
    ids: list[int] = field(default_factory=list)
    label: str = field(default_factory=lambda: os.urandom(8).hex())
    task: asyncio.Task[Allocation] = field(init=False)
    expiry: asyncio.Task[None] | None = None
    has_owner: bool = False
    is_collected: bool = False
    callers: int = 0

    @property
    def id(self) -> int:
        """The request's ID, or 0 until that is known."""
        return self.ids[-1] if self.ids else 0

    def record_id(self, request_id: int) -> None:
        if request_id > self.id:
            self.ids.append(request_id)

    def cancel_expiry(self) -> None:
        if self.expiry is not None:
            self.expiry.cancel()

    @property
    def allocation(self) -> Allocation | None:
        is_granted = self.task.done() and not (self.task.cancelled() or self.task.exception())
        return self.task.result() if is_granted else None


class Tools:
    """The requests of one MCP client."""

    def __init__(
        self,
        find_manager: Callable[[], ResourceManager],
        *,
        agent_id: str = "",
        agent_type: str = "",
        lease_s: float,
    ) -> None:
        """Each new request calls `find_manager`, because the user may start or join a cluster later."""
        self._find_manager = find_manager
        self._agent_id = agent_id or f"{AGENT_TYPE}_{os.getpid()}"
        self._agent_type = agent_type or ("" if agent_id else None)
        self._lease_s = lease_s
        self._tickets: dict[str, _Ticket] = {}
        self._project = _project_name()

    async def acquire(self, options: Mapping[str, Any], seconds: float, report: Report) -> Result:
        """Queue a request and wait for it. A repeat resumes an equal one whose call was cut off."""
        manager = self._find_manager()
        for ticket in self._tickets.values():
            is_open = ticket.allocation is not None or not ticket.task.done()
            is_equal = ticket.options == options and ticket.manager is manager
            if is_open and is_equal and not (ticket.has_owner or ticket.callers):
                return await self._attend(ticket, seconds, report)
        if len(self._tickets) >= TICKETS_MAX:
            raise InvalidRequest("resources", f"{TICKETS_MAX} requests are open", "release some")
        ticket = _Ticket(manager, manager.client, options)
        ticket.task = asyncio.create_task(self._request(ticket))
        self._tickets[ticket.label] = ticket
        return await self._attend(ticket, seconds, report)

    async def wait(self, ticket_id: int, seconds: float, report: Report) -> Result:
        """Return the grant, or the request's place in the queue after `seconds`."""
        return await self._attend(self._find(ticket_id), seconds, report)

    async def release(self, ticket_id: int) -> Result:
        """Release a grant, or withdraw a pending request."""
        ticket = self._find(ticket_id)
        ticket.cancel_expiry()
        lost = ticket.allocation and ticket.allocation.lost
        await self._end(ticket)
        warning = {"warning": f"it had been lost earlier: {lost}"} if lost else {}
        return {"id": ticket_id, "state": "released", **warning}

    async def explain(self, ticket_id: int) -> Result:
        """Return why a request waits, or else its state."""
        ticket = self._find(ticket_id)
        pending = None if ticket.task.done() else await self._look_up(ticket)
        return {
            "id": ticket.id,
            **(await self._explain(ticket, pending) if pending else _state(ticket)),
        }

    async def status(self) -> Result:
        """Return the capacity that this machine's requests can use, and the client's tickets."""
        manager = self._find_manager()
        for ticket in list(self._tickets.values()):
            if ticket.manager is manager and not ticket.id:
                await self._look_up(ticket)
        hostname = os.uname().nodename
        nodes = [
            node
            async for node in manager.client.fleet.list_all_nodes()
            if node.provider or node.attributes.get(HOSTNAME) == hostname
        ]
        nodes.sort(key=lambda node: node.provider)
        result: Result = {
            "capacity": {node.node_id: _capacity(node) for node in nodes[:_PROVIDERS_MAX]},
            "yours": [
                {"id": each.id, "resources": each.options["resources"], **_state(each)}
                for each in self._tickets.values()
                if each.id
            ],
        }
        if len(nodes) > _PROVIDERS_MAX:
            result["providers_omitted"] = len(nodes) - _PROVIDERS_MAX
        if all(node.provider for node in nodes):
            result["warning"] = str(unknown_host(hostname))
        return result

    def lost_ids(self) -> list[int]:
        """Return the IDs of the grants that are lost, and that the client has not released."""
        tickets = self._tickets.values()
        return [each.id for each in tickets if each.allocation is not None and each.allocation.lost]

    async def close(self) -> None:
        """Release everything."""
        tickets = list(self._tickets.values())
        for ticket in tickets:
            ticket.cancel_expiry()
        await asyncio.gather(*map(self._end, tickets))

    def _find(self, ticket_id: int) -> _Ticket:
        for ticket in self._tickets.values():
            if ticket_id in ticket.ids:
                return ticket
        known = ", ".join(str(each.id) for each in self._tickets.values() if each.id)
        remedy = f"the open ids are {known}" if known else "call acquire for a new one"
        raise InvalidRequest("id", f"{ticket_id} is not yours or has ended", remedy)

    async def _attend(self, ticket: _Ticket, seconds: float, report: Report) -> Result:
        """Wait for a request. Its grant can expire only while no call does so."""
        ticket.cancel_expiry()
        ticket.callers += 1
        keep_s = ABANDONED_S
        try:
            result = await self._wait(ticket, seconds, report)
            keep_s = UNCOLLECTED_S
            return result
        finally:
            ticket.callers -= 1
            if ticket.label in self._tickets and not (ticket.callers or ticket.is_collected):
                ticket.expiry = asyncio.create_task(self._expire(ticket, keep_s))

    async def _wait(self, ticket: _Ticket, seconds: float, report: Report) -> Result:
        client = ticket.client
        deadline = WaitDeadline(client, round(seconds * 1000))
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        async def look_up() -> types_pb2.Allocation | None:
            try:
                return None if ticket.task.done() else await self._look_up(ticket)
            except Unavailable as error:
                await report(loop.time() - started_at, f"waiting for the cluster: {error}")
                raise

        step = min(_FIRST_ANSWER_S, max(seconds, _POLL_S))
        while not (await asyncio.wait([ticket.task], timeout=step))[0]:
            try:
                pending = await deadline.read(look_up)
            except Unavailable as error:
                if ticket.task.done():
                    break
                return await self._answer_without_cluster(ticket, error)
            waited = loop.time() - started_at
            step = _POLL_S
            if pending is None:  # It is on its way into the queue, or out of it.
                if (
                    not ticket.task.done()
                    and waited >= max(seconds, client._caller.timeout) + _FIRST_ANSWER_S
                ):
                    busy = Unavailable("the cluster is too busy to take the request; try again")
                    return await self._answer_without_cluster(ticket, busy)
                continue
            if waited >= seconds:
                return _keep_waiting(ticket, await self._explain(ticket, pending))
            await report(waited, f"id {ticket.id} is waiting at position {pending.position}")
            step = min(PROGRESS_INTERVAL_S, seconds - waited)
        return await self._collect(ticket, deadline)

    async def _answer_without_cluster(self, ticket: _Ticket, error: Unavailable) -> Result:
        """Keep a request that has a place in the queue. End any other, which the agent could not name."""
        if ticket.id:
            return _keep_waiting(ticket, {"state": "waiting", "why": str(error)})
        await self._end(ticket)
        raise error

    async def _request(self, ticket: _Ticket) -> Allocation:
        agent_type = self._agent_type
        if agent_type is None:
            client = ticket.client
            deadline = WaitDeadline(client, _UNLIMITED_MS)
            agent_type = await deadline.read(lambda: find_own_quota(client, AGENT_TYPE))
        with for_other_processes():
            allocation: Allocation = await ticket.manager.acquire(
                agent_id=self._agent_id,
                agent_type=agent_type,
                local=True,
                wait=True,
                lease_ttl=self._lease_s,
                terms=Terms(labels={_TICKET_LABEL: ticket.label, PROJECT_LABEL: self._project}),
                **ticket.options,
            )
        ticket.record_id(allocation.request_id)
        return allocation

    async def _expire(self, ticket: _Ticket, seconds: float) -> None:
        await asyncio.wait([ticket.task])
        await asyncio.sleep(seconds)
        await self._end(ticket)

    async def _end(self, ticket: _Ticket) -> None:
        self._tickets.pop(ticket.label, None)
        ticket.task.cancel()
        await asyncio.shield(_release(ticket))

    async def _collect(self, ticket: _Ticket, deadline: WaitDeadline) -> Result:
        if ticket.task.cancelled():
            return {"id": ticket.id, "state": "released"}
        if error := ticket.task.exception():
            self._tickets.pop(ticket.label, None)
            ticket.cancel_expiry()
            raise error
        allocation = ticket.task.result()
        result = {"id": ticket.id, **_state(ticket)}
        if not allocation.lost:
            result["env"] = await deadline.read(lambda: self._variables(ticket, allocation))
        ticket.has_owner = ticket.is_collected = True
        return result

    async def _variables(self, ticket: _Ticket, allocation: Allocation) -> dict[str, str]:
        suppliers = await supplier_variables(ticket.client, allocation._message)
        return job_variables(allocation._message, allocation.gpus, suppliers, os.environ)

    async def _look_up(self, ticket: _Ticket) -> types_pb2.Allocation | None:
        # A request that lapsed has been submitted again, with a new ID.
        known = await self._find_pending(ticket, ticket.id) if ticket.id else None
        return known or await self._find_pending(ticket, request_id=0)

    async def _find_pending(self, ticket: _Ticket, request_id: int) -> types_pb2.Allocation | None:
        request = allocator_pb2.ListRequest(
            agent_id=self._agent_id, request_id=request_id, state=types_pb2.Allocation.STATE_WAITING
        )
        pending = [each async for each in ticket.client.allocator.list_all(request)]
        for each in pending:
            if each.labels.get(_TICKET_LABEL) == ticket.label:
                ticket.record_id(each.request_id)
                return each
        return None

    async def _explain(self, ticket: _Ticket, pending: types_pb2.Allocation) -> Result:
        result: Result = {"state": "waiting", "position": pending.position}
        request = allocator_pb2.ExplainRequest(
            request_id=pending.request_id, without_estimate=True, without_changes=True
        )
        with suppress(RaftallocError):  # It may have just left the queue.
            explanation = await ticket.client.allocator.explain(request)
            reasons = [each.message for each in explanation.blockers[:3]]
            if explanation.possible_deadlock:
                reasons.append(explanation.possible_deadlock)
            reasons.append(describe_agents(explanation.holders, own="of yours"))
            reasons += [each for each in explanation.holders.kept_cards if each not in reasons]
            result["why"] = "; ".join(filter(None, reasons)) or "earlier requests go first"
        return result


def _keep_waiting(ticket: _Ticket, reasons: Result) -> Result:
    ticket.has_owner = True
    advice = "call wait with this id to keep waiting, or release to give up"
    return {"id": ticket.id, **reasons, "next": advice}


def _project_name() -> str:
    """Name the directory in which the editor started this server, as a valid label."""
    try:
        name = Path.cwd().name or "/"
    except OSError:  # It has been deleted.
        return "?"
    return "".join(each if each.isprintable() else "?" for each in name[:_PROJECT_LENGTH_MAX])


async def _release(ticket: _Ticket) -> None:
    await asyncio.wait([ticket.task])
    if ticket.allocation is not None:
        await discard(ticket.allocation, CLEANUP_TIMEOUT_S)


def _state(ticket: _Ticket) -> Result:
    allocation = ticket.allocation
    if not ticket.task.done():
        return {"state": "waiting"}
    if allocation is None:
        return {"state": "failed", "why": str(ticket.task.exception())}
    if allocation.lost:
        return {"state": "lost", "why": str(allocation.lost), "next": "stop using it"}
    end = allocation.preempt_at or allocation.ends_at
    return {"state": "granted", **({"ends_at": end.isoformat(timespec="seconds")} if end else {})}


def _capacity(node: fleet_pb2.Node) -> Result:
    """Describe the free and total amounts of a node or provider."""
    is_ready = node.state == fleet_pb2.Node.STATE_READY
    taken = node.used, node.reserved, node.out_of_service
    free = {
        kind: max(0, total - sum(each.get(kind, 0) for each in taken)) if is_ready else 0
        for kind, total in node.capacity.items()
    }
    result: Result = {
        kind: {"free": _round(kind, free[kind]), "total": _round(kind, total)}
        for kind, total in sorted(node.capacity.items())
    }
    sizes = card_sizes(node)
    if node.devices:
        result["cards"] = [
            {
                "model": card.model,
                "free": _round(GPU, _free_units(device) if is_ready else 0),
                **({"memory_gb": float(sizes[number])} if sizes else {}),
            }
            for number, (card, device) in enumerate(
                zip(list_cards(node), node.devices, strict=True)
            )
        ]
    return result


def _free_units(device: fleet_pb2.Device) -> int:
    return 0 if device.cordoned else max(0, DEVICE_UNITS - device.used - device.withheld)


def _round(kind: str, units: int) -> float:
    return round(to_whole_units(kind, units), 3)
