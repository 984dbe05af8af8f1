"""`raftalloc watch`: follow the events of allocations and pending requests."""

import contextlib
import json
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.events.main import show_event
from raftalloc.cli.commands.requests.tables import allocation_table
from raftalloc.cli.connection import Connection, cluster_command

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.client import Client

_WAITING = types_pb2.Allocation.STATE_WAITING
_ENDED = types_pb2.Allocation.STATE_ENDED


class Until(StrEnum):
    """State at which to stop watching."""

    GRANTED = "granted"
    ENDED = "ended"


@cluster_command
def watch(
    connection: Connection,
    ids: Annotated[
        list[int], typer.Argument(metavar="ID", min=1, help="Allocation or request IDs.")
    ],
    until: Annotated[
        Until, typer.Option(help="Stop when every ID has reached this state.")
    ] = Until.ENDED,
) -> None:
    """Follow allocations and pending requests until they end.

    Exits with 0 once every ID reaches the --until state. Exits with 1 if a
    request is withdrawn or, with --until granted, an ID has already ended. With
    --json, prints one event per line.
    """

    async def follow(client: Client) -> bool:
        status = await client.admin.status()
        # Fix the watch index before reading the current state, so that no event is missed.
        request = events_pb2.WatchRequest(from_index=status.applied_index + 1)
        allocations = [
            (await client.allocator.get(allocator_pb2.GetRequest(id=watched_id))).allocation
            for watched_id in ids
        ]
        if not connection.as_json:
            output.print_table(allocation_table(allocations))
        tracker = WatchTracker(allocations, until)
        if tracker.remaining:
            async with contextlib.aclosing(client.events.watch(request)) as responses:
                async for response in responses:
                    for event in response.events:
                        if tracker.observe(event):
                            show_event(event, as_json=connection.as_json)
                    if not tracker.remaining:
                        break
        return tracker.succeeded

    if not connection.call(follow):
        raise typer.Exit(int(output.Exit.FAILURE))


class WatchTracker:
    """Tracker of the IDs that have not reached the target state.

    `succeeded` becomes False once any ID can no longer reach it.
    """

    def __init__(self, allocations: Iterable[types_pb2.Allocation], until: Until) -> None:
        self._until = until
        self._requests: dict[int, int] = {}
        self._live: set[int] = set()
        self.succeeded = True
        for allocation in allocations:
            if allocation.state == _WAITING:
                self._requests[allocation.id] = allocation.waiting_count
            elif allocation.state == _ENDED:
                self.succeeded &= until is Until.ENDED
            elif until is Until.ENDED:
                self._live.add(allocation.id)

    @property
    def remaining(self) -> int:
        """The number of IDs still being watched."""
        return len(self._requests) + len(self._live)

    def observe(self, event: events_pb2.Event) -> bool:
        """Apply an event and return whether it concerns a watched ID."""
        detail = json.loads(event.detail_json)
        request_id = detail.get("request_id")
        allocation_id = detail.get("allocation_id")
        match event.type:
            case "Granted" if request_id in self._requests:
                self._grant(request_id, allocation_id)
                return True
            case "Withdrawn" if request_id in self._requests:
                del self._requests[request_id]
                self.succeeded = False
                return True
            case "Ended" if allocation_id in self._live:
                self._live.discard(allocation_id)
                return True
        return allocation_id in self._live

    def _grant(self, request_id: int, allocation_id: int) -> None:
        self._requests[request_id] -= 1
        if self._requests[request_id] <= 0:
            del self._requests[request_id]
        if self._until is Until.ENDED:
            self._live.add(allocation_id)
