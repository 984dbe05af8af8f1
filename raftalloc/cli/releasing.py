"""`raftalloc allocation release`: gives allocations back, by id or all that a filter finds, in batches."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.cli.asked import DEFAULT_AGENT
from raftalloc.cli.connection import Connection, connected
from raftalloc.client.batching.columns import ROWS_MAX
from raftalloc.client.handles.acquire import release_message
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client

UNASKED_MAX: Final = 10
"""More are released only when asked about."""
_TOGETHER: Final = 10_000
"""As many ids as one look takes."""
_OVER: Final = ("ALREADY_ENDED", "LEASE_EXPIRED")


@dataclass(slots=True)
class Released:
    """What became of each id. replacements: what took the place of those that were being moved, and lives on."""

    index: int = 0
    released: list[int] = field(default_factory=list)
    over: list[int] = field(default_factory=list)
    replacements: list[int] = field(default_factory=list)
    failed: dict[int, RaftallocError] = field(default_factory=dict)

    def add(
        self, allocation_id: int, answer: allocator_pb2.ReleaseResponse | RaftallocError
    ) -> None:
        """One answer."""
        if isinstance(answer, Rejected) and answer.code in _OVER:
            self.over.append(allocation_id)
        elif isinstance(answer, RaftallocError):
            self.failed[allocation_id] = answer
        else:
            self.index = max(self.index, answer.index)
            self.released.append(allocation_id)
            if answer.replacement_id:
                self.replacements.append(answer.replacement_id)

    def plain(self) -> output.Plain:
        """As JSON has it."""
        return {
            "index": self.index,
            "released": self.released,
            "over": self.over,
            "replacements": self.replacements,
            "failed": [
                {"id": number, **output.error_record(error)}
                for number, error in self.failed.items()
            ],
        }


@connected
def release(
    connection: Connection,
    ids: Annotated[
        list[int] | None, typer.Argument(metavar="ID...", min=1, help="Ids of allocations.")
    ] = None,
    request_id: Annotated[
        int, typer.Option("--request", min=0, show_default=False, help="All of this request.")
    ] = 0,
    agent: Annotated[
        str, typer.Option("--agent", "-a", help="All of this agent; beside ids: their holder.")
    ] = "",
    workflow: Annotated[str, typer.Option("--workflow", "-w", help="All of this workflow.")] = "",
    token: Annotated[
        int | None,
        typer.Option(metavar="TOKEN", help="Of the one id; looked up if left out."),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help=f"Do not ask, where it is more than {UNASKED_MAX}.")
    ] = False,
) -> None:
    """Give allocations back: those named, or all that match --request, --agent and --workflow. What waits stays."""
    named = list(dict.fromkeys(ids or ()))
    if named and (request_id or workflow):
        raise InvalidRequest("ID", "is given beside a filter", "give ids, or --request, --workflow")
    if not (named or request_id or agent or workflow):
        remedy = "give ids, or --request, --agent or --workflow"
        raise InvalidRequest("ID", "is missing", remedy)
    if token is not None and len(named) != 1:
        raise InvalidRequest("token", "is of one allocation", "give its id alone, or no --token")
    wanted = allocator_pb2.ListRequest(
        request_id=request_id,
        agent_id=agent,
        workflow_id=workflow,
        state=types_pb2.Allocation.STATE_LIVE,
    )
    requests = connection.ask(
        lambda client: _named(client, named, agent, token) if named else _found(client, wanted)
    )
    if not yes and len(requests) > UNASKED_MAX:
        typer.confirm(f"Release {len(requests):,} allocations?", err=True, abort=True)
    done = connection.ask(lambda client: _release(client, requests))
    errors = list(done.failed.values())
    if len(requests) == 1 and errors:
        raise errors[0]
    if connection.as_json:
        output.show_json(done.plain())
    else:
        _say(done)
    if errors:
        raise typer.Exit(int(output.exit_of(errors[0])))


async def _named(
    client: Client, ids: Sequence[int], agent: str, token: int | None
) -> list[allocator_pb2.ReleaseRequest]:
    """Holder and token as given, else as the group has them. What is gone is asked for too: the group knows how."""
    requests = [
        allocator_pb2.ReleaseRequest(
            allocation_id=each, fencing_token=token or 1, agent_id=agent or DEFAULT_AGENT
        )
        for each in ids
    ]
    if agent and token is not None:
        return requests
    for begin in range(0, len(ids), _TOGETHER):
        found = await client.allocator.get_many(ids[begin : begin + _TOGETHER])
        for request, known in zip(requests[begin:], found, strict=False):
            if known is None:
                continue
            if known.state == types_pb2.Allocation.STATE_WAITING:
                remedy = f"withdraw it: raftalloc allocation cancel {known.id}"
                raise InvalidRequest("ID", f"{known.id} waits, and holds nothing yet", remedy)
            request.agent_id = agent or known.agent_id
            request.fencing_token = known.fencing_token if token is None else token
    return requests


async def _found(
    client: Client, wanted: allocator_pb2.ListRequest
) -> list[allocator_pb2.ReleaseRequest]:
    """All that a filter finds."""
    return [release_message(each) async for each in client.allocator.list_all(wanted)]


async def _release(client: Client, requests: Sequence[allocator_pb2.ReleaseRequest]) -> Released:
    """Some at a time, so that nobody else waits long."""
    done = Released()
    for begin in range(0, len(requests), ROWS_MAX):
        some = requests[begin : begin + ROWS_MAX]
        for request, answer in zip(some, await client.allocator.release_many(some), strict=True):
            done.add(request.allocation_id, answer)
    return done


def _say(done: Released) -> None:
    """A sum, and the first of what failed."""
    words = [f"{len(done.released):,} released"]
    if done.over:
        words.append(f"{len(done.over):,} {'was' if len(done.over) == 1 else 'were'} over already")
    if done.failed:
        words.append(f"{len(done.failed):,} failed")
    output.say(", ".join(words), note=f"index {done.index}" if done.index else "")
    if done.replacements:
        listed = " ".join(str(each) for each in done.replacements)
        output.say(f"was being moved, and lives on as {listed}")
    if done.failed:
        number, error = next(iter(done.failed.items()))
        output.say(f"the first that failed is {number}:", error=True)
        output.show_error(error, as_json=False)
