"""`raftalloc allocation`: inspect and change allocations and pending requests."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import Connection, connected
from raftalloc.cli.request_options import DEFAULT_AGENT
from raftalloc.client.batching.columns import ROWS_MAX
from raftalloc.client.handles.acquire import release_message
from raftalloc.client.handles.allocation import check_end
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rich.table import Table

    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Manage allocations and pending requests.")

AllocationId = Annotated[int, typer.Argument(metavar="ID", min=1, help="Allocation ID.")]
Token = Annotated[
    int | None,
    typer.Option(metavar="TOKEN", help="Fencing token. Default: the current token."),
]
Agent = Annotated[str, typer.Option(help="ID of the owning agent. Default: the current owner.")]
LIST_ROWS = 100

UNASKED_MAX: Final = 10
"""Releasing more allocations than this requires confirmation."""
_TOGETHER: Final = 10_000
"""Maximum number of IDs in one `get_many` call."""
_OVER: Final = ("ALREADY_ENDED", "LEASE_EXPIRED")


@dataclass(slots=True)
class Released:
    """Outcomes of a bulk release, by allocation ID.

    `replacements` holds the still-live replacements of allocations released during a migration.
    """

    index: int = 0
    released: list[int] = field(default_factory=list)
    over: list[int] = field(default_factory=list)
    replacements: list[int] = field(default_factory=list)
    failed: dict[int, RaftallocError] = field(default_factory=dict)

    def add(
        self, allocation_id: int, answer: allocator_pb2.ReleaseResponse | RaftallocError
    ) -> None:
        """Record the outcome of one release."""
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
        """Return the `--json` output."""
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
        list[int] | None, typer.Argument(metavar="ID...", min=1, help="Allocation IDs.")
    ] = None,
    request_id: Annotated[
        int,
        typer.Option(
            "--request", min=0, show_default=False, help="Release all allocations of this request."
        ),
    ] = 0,
    agent: Annotated[
        str,
        typer.Option(
            "--agent",
            "-a",
            help="Release all allocations of this agent. With IDs, names their holder.",
        ),
    ] = "",
    workflow: Annotated[
        str, typer.Option("--workflow", "-w", help="Release all allocations of this workflow.")
    ] = "",
    token: Annotated[
        int | None,
        typer.Option(
            metavar="TOKEN", help="Fencing token, for a single ID. Default: the current token."
        ),
    ] = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", help=f"Skip the confirmation for more than {UNASKED_MAX} allocations."
        ),
    ] = False,
) -> None:
    """Release allocations by ID or by filter.

    An allocation must match every filter passed (--request, --agent, --workflow).
    Pending requests stay in the queue; use `allocation cancel` for those.
    """
    named = list(dict.fromkeys(ids or ()))
    if named and (request_id or workflow):
        raise InvalidRequest(
            "ID", "cannot be combined with --request or --workflow", "pass either IDs or filters"
        )
    if not (named or request_id or agent or workflow):
        remedy = "pass IDs, --request, --agent or --workflow"
        raise InvalidRequest("ID", "is missing", remedy)
    if token is not None and len(named) != 1:
        raise InvalidRequest(
            "token", "applies to a single allocation", "pass exactly one ID, or omit --token"
        )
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
    """Build release requests, looking up the holder and token unless both were passed.

    Unknown IDs are included, so that the cluster reports why they cannot be released.
    """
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
                remedy = f"cancel it: raftalloc allocation cancel {known.id}"
                raise InvalidRequest(
                    "ID", f"{known.id} is a pending request and holds no resources", remedy
                )
            request.agent_id = agent or known.agent_id
            request.fencing_token = known.fencing_token if token is None else token
    return requests


async def _found(
    client: Client, wanted: allocator_pb2.ListRequest
) -> list[allocator_pb2.ReleaseRequest]:
    """Build a release request for every matching allocation."""
    return [release_message(each) async for each in client.allocator.list_all(wanted)]


async def _release(client: Client, requests: Sequence[allocator_pb2.ReleaseRequest]) -> Released:
    """Release in bounded batches to avoid delaying other clients."""
    done = Released()
    for begin in range(0, len(requests), ROWS_MAX):
        some = requests[begin : begin + ROWS_MAX]
        for request, answer in zip(some, await client.allocator.release_many(some), strict=True):
            done.add(request.allocation_id, answer)
    return done


def _say(done: Released) -> None:
    """Print the totals and the first failure."""
    words = [f"{len(done.released):,} released"]
    if done.over:
        words.append(f"{len(done.over):,} already ended")
    if done.failed:
        words.append(f"{len(done.failed):,} failed")
    output.say(", ".join(words), note=f"index {done.index}" if done.index else "")
    if done.replacements:
        listed = " ".join(str(each) for each in done.replacements)
        output.say(f"migration replacements still live: {listed}")
    if done.failed:
        number, error = next(iter(done.failed.items()))
        output.say(f"first failure, allocation {number}:", error=True)
        output.show_error(error, as_json=False)


class State(StrEnum):
    """Values of the `--state` filter."""

    ANY = "any"
    LIVE = "live"
    WAITING = "waiting"

    @property
    def message(self) -> types_pb2.Allocation.State.ValueType:
        """The protobuf enum value."""
        if self is State.ANY:
            return types_pb2.Allocation.STATE_UNSPECIFIED
        return types_pb2.Allocation.State.Value(f"STATE_{self.name}")


@app.command("list")
@connected
def list_allocations(
    connection: Connection,
    agent: Annotated[str, typer.Option("--agent", "-a", help="Filter by agent ID.")] = "",
    agent_type: Annotated[str, typer.Option("--type", help="Filter by agent type.")] = "",
    workflow: Annotated[str, typer.Option("--workflow", "-w", help="Filter by workflow ID.")] = "",
    node: Annotated[str, typer.Option(help="Filter by node ID.")] = "",
    request_id: Annotated[int, typer.Option("--request", help="Filter by request ID.")] = 0,
    state: Annotated[
        State, typer.Option(case_sensitive=False, help="Filter by state.")
    ] = State.ANY,
    limit: Annotated[
        int, typer.Option(min=0, help="Maximum number of rows; 0 for all.")
    ] = LIST_ROWS,
) -> None:
    """List live allocations and pending requests, ordered by ID."""
    request = allocator_pb2.ListRequest(
        agent_id=agent,
        agent_type=agent_type,
        workflow_id=workflow,
        node_id=node,
        request_id=request_id,
        state=state.message,
    )
    show_list(connection, request, limit)


def show_list(connection: Connection, request: allocator_pb2.ListRequest, limit: int) -> None:
    """Fetch and print up to `limit` allocations (0 for all)."""

    async def ask(client: Client) -> allocator_pb2.ListResponse:
        answer = allocator_pb2.ListResponse()
        async for allocation in client.allocator.list_all(request):
            if limit and len(answer.allocations) == limit:
                answer.next_page_after = answer.allocations[-1].id
                break
            answer.allocations.append(allocation)
        return answer

    answer = connection.ask(ask)

    def draw() -> None:
        output.console().print(table_of(answer.allocations))
        if answer.next_page_after:
            output.say("", note=f"showing the first {limit}; --limit 0 lists all")

    connection.show(answer, draw)


@app.command("show")
@connected
def show_allocation(connection: Connection, allocation_id: AllocationId) -> None:
    """Show a live or ended allocation, or a pending request."""
    answer = connection.ask(
        lambda client: client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
    )
    connection.show(answer, lambda: draw_allocation(answer.allocation))


@app.command("renew")
@connected
def renew(
    connection: Connection,
    allocation_id: AllocationId,
    token: Token = None,
    agent: Agent = "",
    extend: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Extend the run time by this duration, such as 30m."),
    ] = None,
) -> None:
    """Renew an allocation's lease and optionally extend its run time."""
    extension_ms = arguments.duration(extend, field="extend")

    async def ask(client: Client) -> allocator_pb2.RenewResponse:
        if extension_ms:
            known = await client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
            check_end(known.allocation, field="--extend")
        holder, given = await _holder(client, allocation_id, token, agent)
        request = allocator_pb2.RenewRequest(
            allocation_id=allocation_id,
            fencing_token=given,
            agent_id=holder,
            extension_ms=extension_ms,
        )
        return await client.allocator.renew(request)

    answer = connection.ask(ask)
    connection.show(answer, lambda: draw_allocation(answer.allocation))


@app.command("resize")
@connected
def resize(
    connection: Connection,
    allocation_id: AllocationId,
    resources: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND=AMOUNT...",
            help="The complete new set of resources, such as cpu=4 memory=8.",
        ),
    ],
    token: Token = None,
    agent: Agent = "",
) -> None:
    """Resize a live allocation in place."""
    wanted = arguments.resources(resources)

    async def ask(client: Client) -> allocator_pb2.ResizeResponse:
        holder, given = await _holder(client, allocation_id, token, agent)
        request = allocator_pb2.ResizeRequest(
            allocation_id=allocation_id, fencing_token=given, agent_id=holder, resources=wanted
        )
        return await client.allocator.resize(request)

    answer = connection.ask(ask)
    connection.show(answer, lambda: draw_allocation(answer.allocation))


app.command("release")(release)


@app.command("cancel")
@connected
def cancel(
    connection: Connection,
    request_id: Annotated[int, typer.Argument(metavar="REQUEST", min=1, help="Request ID.")],
    agent: Agent = "",
) -> None:
    """Cancel a pending request, keeping any allocations already granted."""

    async def ask(client: Client) -> allocator_pb2.CancelResponse:
        holder = agent
        if not holder:
            found = await client.allocator.get(allocator_pb2.GetRequest(id=request_id))
            holder = found.allocation.agent_id
        request = allocator_pb2.CancelRequest(request_id=request_id, agent_id=holder)
        return await client.allocator.cancel(request)

    answer = connection.ask(ask)
    words = f"request {request_id}: {answer.cancelled_count} cancelled"
    connection.show(answer, lambda: output.say(words))


async def _holder(
    client: Client, allocation_id: int, token: int | None, agent: str
) -> tuple[str, int]:
    """Return the agent ID and fencing token, looking up whichever was not passed."""
    if agent and token is not None:
        return agent, token
    found = await client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
    allocation = found.allocation
    return agent or allocation.agent_id, allocation.fencing_token if token is None else token


def table_of(allocations: Iterable[types_pb2.Allocation]) -> Table:
    """Build a table with one row per allocation or pending request."""
    rows = (
        (
            str(allocation.id),
            state_of(allocation),
            allocation.agent_id,
            allocation.workflow_id or "-",
            priority_of(allocation),
            output.amounts(allocation.resources),
            where(allocation),
            str(allocation.fencing_token or "-"),
            output.moment(allocation.expires_ms or allocation.ends_ms or allocation.deadline_ms),
        )
        for allocation in allocations
    )
    columns = (
        "ID#",
        "STATE",
        "AGENT",
        "WORKFLOW",
        "PRIORITY",
        "RESOURCES",
        "WHERE",
        "TOKEN#",
        "UNTIL",
    )
    return output.table("", columns, rows)


def draw_allocation(allocation: types_pb2.Allocation) -> None:
    """Print the details of one allocation, omitting empty fields."""
    kind = "request" if allocation.state == types_pb2.Allocation.STATE_WAITING else "allocation"
    rows = [
        (kind, str(allocation.id)),
        ("state", state_of(allocation)),
        ("agent", f"{allocation.agent_id} (type {allocation.agent_type})"),
        ("workflow", allocation.workflow_id),
        ("priority", priority_of(allocation)),
        ("resources", output.amounts(allocation.resources)),
        ("where", where(allocation)),
        ("devices", " ".join(str(number) for number in allocation.devices)),
        ("fencing token", str(allocation.fencing_token or "")),
        ("waiting since", output.moment(allocation.queued_ms)),
        ("members waiting", str(allocation.waiting_count or "")),
        ("wait deadline", output.moment(allocation.deadline_ms)),
        ("granted", output.moment(allocation.granted_ms)),
        ("lease until", output.moment(allocation.expires_ms)),
        ("ends", output.moment(allocation.ends_ms)),
        ("ended", output.moment(allocation.ended_ms)),
        ("reservation", str(allocation.reservation_id or "")),
        ("migrates to", str(allocation.replacement_id or "")),
        ("migration ends", output.moment(allocation.migrate_ms)),
        ("replaces", str(allocation.replaces_id or "")),
        ("index", str(allocation.index or "")),
    ]
    shown = [(name, value) for name, value in rows if value not in ("", "-")]
    output.console().print(output.table("", ("", ""), shown))


def state_of(allocation: types_pb2.Allocation) -> str:
    """Format the state with its queue position or end reason: `WAITING 3`, `ENDED RELEASED`."""
    name = output.enum_name(types_pb2.Allocation.State.Name(allocation.state))
    if allocation.state == types_pb2.Allocation.STATE_WAITING:
        return f"{name} {allocation.position}"
    if allocation.state == types_pb2.Allocation.STATE_ENDED:
        return f"{name} {allocation.end_reason}"
    return name


def priority_of(allocation: types_pb2.Allocation) -> str:
    """Return the priority name, such as `HIGH`."""
    return output.enum_name(types_pb2.Priority.Name(allocation.priority))


def where(allocation: types_pb2.Allocation) -> str:
    """Format the node and providers that supply an allocation."""
    providers = sorted(set(allocation.suppliers.values()) - {allocation.node_id})
    return " + ".join([name for name in (allocation.node_id, *providers) if name]) or "-"
