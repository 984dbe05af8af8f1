"""`raftalloc allocation`: inspect and change allocations and pending requests."""

import sys
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, types_pb2, usage_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.requests.cards import CardNames, read_card_names
from raftalloc.cli.commands.requests.tables import allocation_table, print_allocation
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.cli.default_agent import DEFAULT_AGENT, default_agent_of, list_selected
from raftalloc.client.batching.columns import ROWS_MAX
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.errors import Forbidden, InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Manage allocations and pending requests.")

AllocationId = Annotated[int, typer.Argument(metavar="ID", min=1, help="Allocation ID.")]
Token = Annotated[
    int | None,
    typer.Option(metavar="TOKEN", help="Fencing token. Default: the current token."),
]
Agent = Annotated[str, typer.Option(help="ID of the owning agent. Default: the current owner.")]
LIST_ROWS = 100

CONFIRM_THRESHOLD: Final = 10
"""Releasing more allocations than this requires confirmation."""
_LOOKUP_BATCH_SIZE: Final = 10_000
"""Maximum number of IDs in one `get_many` call."""
_ENDED_CODES: Final = ("ALREADY_ENDED", "LEASE_EXPIRED")


@dataclass(slots=True)
class ReleaseSummary:
    """Outcomes of a bulk release, by allocation ID.

    `replacements` holds the still-live replacements of allocations released during a migration.
    """

    index: int = 0
    released: list[int] = field(default_factory=list)
    already_ended: list[int] = field(default_factory=list)
    replacements: list[int] = field(default_factory=list)
    failed: dict[int, RaftallocError] = field(default_factory=dict)

    def add(
        self, allocation_id: int, response: allocator_pb2.ReleaseResponse | RaftallocError
    ) -> None:
        """Record the outcome of one release."""
        if isinstance(response, Rejected) and response.code in _ENDED_CODES:
            self.already_ended.append(allocation_id)
        elif isinstance(response, RaftallocError):
            self.failed[allocation_id] = response
        else:
            self.index = max(self.index, response.index)
            self.released.append(allocation_id)
            if response.replacement_id:
                self.replacements.append(response.replacement_id)

    def to_json(self) -> output.JsonValue:
        """Return the `--json` output."""
        return {
            "index": self.index,
            "released": self.released,
            "over": self.already_ended,
            "replacements": self.replacements,
            "failed": [
                {"id": number, **output.error_record(error)}
                for number, error in self.failed.items()
            ],
        }


@cluster_command
def release(
    connection: Connection,
    ids: Annotated[
        list[int] | None, typer.Argument(metavar="ID", min=1, help="Allocation IDs.")
    ] = None,
    request_id: Annotated[
        int,
        typer.Option(
            "--request",
            min=0,
            show_default=False,
            metavar="ID",
            help="Release all allocations of this request.",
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
            "--yes", help=f"Skip the confirmation for more than {CONFIRM_THRESHOLD} allocations."
        ),
    ] = False,
) -> None:
    """Release allocations by ID or by filter.

    An allocation must match every filter passed (--request, --agent, --workflow).
    Pending requests stay in the queue; use `allocation cancel` for those.
    """
    unique_ids = list(dict.fromkeys(ids or ()))
    if unique_ids and (request_id or workflow):
        raise InvalidRequest(
            "ID", "cannot be combined with --request or --workflow", "pass either IDs or filters"
        )
    if not (unique_ids or request_id or agent or workflow):
        remedy = "pass IDs, --request, --agent or --workflow"
        raise InvalidRequest("ID", "is missing", remedy)
    if token is not None and len(unique_ids) != 1:
        raise InvalidRequest(
            "token", "applies to a single allocation", "pass exactly one ID, or omit --token"
        )
    query = allocator_pb2.ListRequest(
        request_id=request_id,
        agent_id=agent,
        workflow_id=workflow,
        state=types_pb2.Allocation.STATE_LIVE,
    )
    requests = connection.call(
        lambda client: (
            _releases_by_id(client, unique_ids, agent, token)
            if unique_ids
            else _releases_by_filter(connection, client, query)
        )
    )
    if not yes and len(requests) > CONFIRM_THRESHOLD:
        typer.confirm(f"Release {len(requests):,} allocations?", err=True, abort=True)
    summary = connection.call(lambda client: _release_in_batches(client, requests))
    errors = list(summary.failed.values())
    if len(requests) == 1 and errors:
        raise errors[0]
    if connection.as_json:
        output.show_json(summary.to_json())
    else:
        _print_summary(summary)
    if errors:
        raise typer.Exit(int(output.exit_code_for(errors[0])))


async def _releases_by_id(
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
    if _is_named(agent) and token is not None:
        return requests
    for begin in range(0, len(ids), _LOOKUP_BATCH_SIZE):
        found = await client.allocator.get_many(ids[begin : begin + _LOOKUP_BATCH_SIZE])
        for request, existing in zip(requests[begin:], found, strict=False):
            if existing is None:
                continue
            if existing.state == types_pb2.Allocation.STATE_WAITING:
                remedy = f"cancel it: raftalloc allocation cancel {existing.id}"
                raise InvalidRequest(
                    "ID", f"{existing.id} is a pending request and holds no resources", remedy
                )
            request.agent_id = _choose_holder(agent, existing)
            request.fencing_token = existing.fencing_token if token is None else token
    return requests


async def _releases_by_filter(
    connection: Connection, client: Client, query: allocator_pb2.ListRequest
) -> list[allocator_pb2.ReleaseRequest]:
    """Build a release request for every matching allocation."""
    return [build_release_request(each) async for each in list_selected(connection, client, query)]


async def _release_in_batches(
    client: Client, requests: Sequence[allocator_pb2.ReleaseRequest]
) -> ReleaseSummary:
    """Release in bounded batches to avoid delaying other clients."""
    summary = ReleaseSummary()
    for begin in range(0, len(requests), ROWS_MAX):
        batch = requests[begin : begin + ROWS_MAX]
        for request, response in zip(
            batch, await client.allocator.release_many(batch), strict=True
        ):
            summary.add(request.allocation_id, response)
    return summary


def _print_summary(summary: ReleaseSummary) -> None:
    """Print the totals and the first failure."""
    message = [f"{len(summary.released):,} released"]
    if summary.already_ended:
        message.append(f"{len(summary.already_ended):,} already ended")
    if summary.failed:
        message.append(f"{len(summary.failed):,} failed")
    output.print_line(", ".join(message), note=f"index {summary.index}" if summary.index else "")
    if summary.replacements:
        replacement_ids = " ".join(str(each) for each in summary.replacements)
        output.print_line(f"migration replacements still live: {replacement_ids}")
    if summary.failed:
        number, error = next(iter(summary.failed.items()))
        output.print_line(f"first failure, allocation {number}:", error=True)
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
@read_command
def list_allocations(
    connection: Connection,
    agent: Annotated[str, typer.Option("--agent", "-a", help="Filter by agent ID.")] = "",
    agent_type: Annotated[str, typer.Option("--type", help="Filter by agent type.")] = "",
    under: Annotated[
        str, typer.Option(metavar="QUOTA", help="Filter by quota, including its descendants.")
    ] = "",
    search: Annotated[
        str, typer.Option(metavar="TEXT", help="Filter by part of an agent or workflow ID.")
    ] = "",
    workflow: Annotated[str, typer.Option("--workflow", "-w", help="Filter by workflow ID.")] = "",
    node: Annotated[str, typer.Option(help="Filter by node or provider ID.")] = "",
    request_id: Annotated[
        int, typer.Option("--request", metavar="ID", help="Filter by request ID.")
    ] = 0,
    state: Annotated[
        State, typer.Option(case_sensitive=False, help="Filter by state.")
    ] = State.ANY,
    idle: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Only those whose GPUs have been idle this long."),
    ] = None,
    limit: Annotated[
        int, typer.Option(min=0, help="Maximum number of rows; 0 for all.")
    ] = LIST_ROWS,
) -> None:
    """List live allocations and pending requests, ordered by ID."""
    request = allocator_pb2.ListRequest(
        agent_id=agent,
        agent_type=agent_type,
        workflow_id=workflow,
        under=under,
        search=search,
        node_id=node,
        request_id=request_id,
        state=state.message,
        gpu_idle_ms=0 if idle is None else max(arguments.parse_duration(idle, field="idle"), 1),
    )
    show_list(connection, request, limit)


def show_list(connection: Connection, request: allocator_pb2.ListRequest, limit: int) -> None:
    """Fetch and print up to `limit` allocations (0 for all)."""
    cards: CardNames = {}
    at_ms = request.at_time_ms or None

    async def call(client: Client) -> allocator_pb2.ListResponse:
        nonlocal at_ms
        response = allocator_pb2.ListResponse()
        async for allocation in list_selected(connection, client, request):
            if limit and len(response.allocations) == limit:
                response.next_page_after = response.allocations[-1].id
                break
            response.allocations.append(allocation)
        if not connection.as_json:
            moment = {"at_index": request.at_index, "at_time_ms": request.at_time_ms}
            cards.update(await read_card_names(client, response.allocations, **moment))
            if request.at_index:  # A listing does not state its time.
                usage = usage_pb2.UtilizationRequest(at_index=request.at_index)
                at_ms = (await client.usage.utilization(usage)).at_ms
        return response

    response = connection.call(call)

    def print_text() -> None:
        with_age = at_ms is None or sys.stdout.isatty()  # A pipe keeps its set of columns.
        output.print_table(
            allocation_table(
                response.allocations,
                cards,
                with_age=with_age,
                with_idle=bool(request.gpu_idle_ms),
                at_ms=at_ms,
            )
        )
        if response.next_page_after:
            output.print_line("", note=f"showing the first {limit}; --limit 0 lists all")

    connection.show(response, print_text)


@app.command("show")
@read_command
def show_allocation(connection: Connection, allocation_id: AllocationId) -> None:
    """Show a live or ended allocation, or a pending request."""
    response = connection.call(
        lambda client: client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
    )
    connection.show(response, lambda: print_allocation(response.allocation))


@app.command("renew")
@cluster_command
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
    extension_ms = arguments.parse_duration(extend, field="extend")

    async def call(client: Client) -> allocator_pb2.RenewResponse:
        if extension_ms:
            existing = await client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
            from raftalloc.client.handles.allocation import check_extendable

            check_extendable(existing.allocation, field="--extend")
        holder, fencing_token = await _resolve_holder(client, allocation_id, token, agent)
        request = allocator_pb2.RenewRequest(
            allocation_id=allocation_id,
            fencing_token=fencing_token,
            agent_id=holder,
            extension_ms=extension_ms,
        )
        return await client.allocator.renew(request)

    response = connection.call(call)
    connection.show(response, lambda: print_allocation(response.allocation))


@app.command("resize")
@cluster_command
def resize(
    connection: Connection,
    allocation_id: AllocationId,
    resources: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="The complete new set of resources, such as cpu=4 memory=8.",
        ),
    ],
    token: Token = None,
    agent: Agent = "",
) -> None:
    """Resize a live allocation in place."""
    demand = arguments.parse_resources(resources)

    async def call(client: Client) -> allocator_pb2.ResizeResponse:
        holder, fencing_token = await _resolve_holder(client, allocation_id, token, agent)
        request = allocator_pb2.ResizeRequest(
            allocation_id=allocation_id,
            fencing_token=fencing_token,
            agent_id=holder,
            resources=demand,
        )
        return await client.allocator.resize(request)

    response = connection.call(call)
    connection.show(response, lambda: print_allocation(response.allocation))


app.command("release")(release)


@app.command("terminate")
@cluster_command
def terminate(
    connection: Connection,
    allocation_id: AllocationId,
    reason: Annotated[str, typer.Option(help="Explanation for the holder and the event log.")],
    pending_only: Annotated[
        bool,
        typer.Option("--pending-only", help="Cancel only the members that have not started."),
    ] = False,
    grace: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="Give an allocation a preemption notice and this much time."
        ),
    ] = None,
) -> None:
    """End any owner's allocation, request or reservation. Requires the operator role.

    It ends at once, unless --grace gives its holder time to save its work.
    """
    request = allocator_pb2.TerminateRequest(
        allocation_id=allocation_id,
        reason=reason,
        pending_only=pending_only,
        grace_ms=arguments.parse_duration(grace, field="grace"),
    )
    response = connection.call(lambda client: client.allocator.terminate(request))
    outcome = "is terminated"
    if response.ends_ms:
        outcome = f"has a notice, and ends by {output.format_second(response.ends_ms)}"
    note = f"index {response.index}"
    connection.show(response, lambda: output.print_line(f"{allocation_id} {outcome}", note=note))


@app.command("cancel")
@cluster_command
def cancel(
    connection: Connection,
    request_id: Annotated[
        int | None, typer.Argument(metavar="REQUEST", min=1, help="Request ID.")
    ] = None,
    agent: Annotated[
        str,
        typer.Option(
            "--agent",
            "-a",
            help="Cancel all pending requests of this agent. With an ID, names its owner.",
        ),
    ] = "",
    workflow: Annotated[
        str, typer.Option("--workflow", "-w", help="Cancel all pending requests of this workflow.")
    ] = "",
) -> None:
    """Cancel pending requests by ID or by filter, keeping any allocations already granted.

    A request must match every filter passed (--agent, --workflow).
    """
    if request_id and workflow:
        raise InvalidRequest("REQUEST", "cannot be combined with --workflow", "pass only one")
    if not (request_id or agent or workflow):
        raise InvalidRequest("REQUEST", "is missing", "pass a request ID, --agent or --workflow")
    if not request_id:
        _cancel_by_filter(connection, workflow, agent)
        return

    async def call(client: Client) -> allocator_pb2.CancelResponse:
        holder = agent
        if not _is_named(agent):
            found = await client.allocator.get(allocator_pb2.GetRequest(id=request_id))
            holder = _choose_holder(agent, found.allocation)
        request = allocator_pb2.CancelRequest(request_id=request_id, agent_id=holder)
        return await client.allocator.cancel(request)

    response = connection.call(call)
    message = f"request {request_id}: {response.cancelled_count} cancelled"
    connection.show(response, lambda: output.print_line(message))


def _cancel_by_filter(connection: Connection, workflow: str, agent: str) -> None:
    """Cancel every request that the caller may, and then raise the first failure."""
    query = allocator_pb2.ListRequest(
        agent_id=agent, workflow_id=workflow, state=types_pb2.Allocation.STATE_WAITING
    )
    total = allocator_pb2.CancelResponse()
    errors: list[RaftallocError] = []

    async def call(client: Client) -> None:
        pending = list_selected(connection, client, query)
        holders = {each.request_id: each.agent_id async for each in pending}
        # Newest first, because a request may start once the one before it has left the queue.
        for request_id, holder in reversed(holders.items()):
            request = allocator_pb2.CancelRequest(request_id=request_id, agent_id=holder)
            try:
                response = await client.allocator.cancel(request)
            except (Forbidden, Rejected) as error:
                if getattr(error, "code", "") != "NOT_WAITING":  # It has left the queue meanwhile.
                    errors.append(error)
            else:
                total.index = response.index
                total.cancelled_count += response.cancelled_count

    connection.call(call)
    if not (errors and connection.as_json):
        connection.show(total, lambda: output.print_line(f"{total.cancelled_count:,} cancelled"))
    if errors:
        raise errors[0]


def _is_named(agent: str) -> bool:
    return agent not in ("", DEFAULT_AGENT)


def _choose_holder(agent: str, allocation: types_pb2.Allocation) -> str:
    """Return the agent to act as. The cluster checks that the caller is the allocation's principal."""
    is_default = allocation.agent_id == default_agent_of(allocation.principal)
    return allocation.agent_id if not agent or (agent == DEFAULT_AGENT and is_default) else agent


async def _resolve_holder(
    client: Client, allocation_id: int, token: int | None, agent: str
) -> tuple[str, int]:
    """Return the agent ID and fencing token, looking up whichever was not passed."""
    if _is_named(agent) and token is not None:
        return agent, token
    found = await client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
    allocation = found.allocation
    return _choose_holder(agent, allocation), allocation.fencing_token if token is None else token
