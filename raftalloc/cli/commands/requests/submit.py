"""`raftalloc submit`: request resources."""

import asyncio
import contextlib
import json
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.kept_cards import advise_on_kept_cards
from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.requests.payer import check_payer
from raftalloc.cli.commands.requests.tables import allocation_table, describe_imposed_end
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.default_agent import use_own_agent
from raftalloc.cli.output import Exit
from raftalloc.cli.request_options import RequestOptions, build_request
from raftalloc.client.handles.holders import describe_reason, holders_after_wait
from raftalloc.client.handles.pending import queued_part
from raftalloc.client.handles.replacements import follow_migrations
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.client.handles.waiting.joining import Submitter
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected
from raftalloc.values.times import is_endless_wait, to_epoch_ms

if TYPE_CHECKING:
    from raftalloc.client.client import Client


@cluster_command
def submit(
    connection: Connection,
    resources: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="Resources to request, such as cpu=4 memory=8 api_quota=1000.",
        ),
    ],
    options: RequestOptions,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            "-f",
            help="Block until the request is granted or withdrawn. Requires --wait.",
        ),
    ] = False,
    key: Annotated[
        str,
        typer.Option(
            help="Idempotency key. A retry with the same key returns the original result, "
            "or fails if that grant has ended."
        ),
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", hidden=True)] = False,
) -> None:
    """Request resources from nodes and providers atomically.

    Exits with 0 if the request is fully granted, 7 if any of it is queued, and 1
    if any of it is rejected or withdrawn. Ctrl-C stops following but leaves the
    request in the queue.

    To test a request without submitting it, use `raftalloc explain`.

    Examples:
      # Hold four cores and 8 GB of memory for an hour
      raftalloc submit cpu=4 memory=8 --agent analyzer_01 --duration 1h
      # Wait up to 10 minutes for an A100, then hold it for two hours
      raftalloc submit gpu=1 --gpu-model A100 --wait 10m --follow --duration 2h
    """
    if follow and not options.wait:
        raise InvalidRequest("follow", "requires --wait", "add --wait DURATION")
    request = build_request(resources, options)
    if dry_run:
        from raftalloc.cli.commands.requests.explain import show_explanation

        show_explanation(connection, allocator_pb2.ExplainRequest(request=request))
        return
    if key:
        request.idempotency.key = key

    async def call(client: Client) -> allocator_pb2.AllocateResponse:
        deadline = WaitDeadline.of(client, request)
        await deadline.read(lambda: use_own_agent(connection, client, request))
        receipt = Receipt()
        await Submitter(client).submit(request, receipt, deadline)
        result: allocator_pb2.AllocateResponse = receipt.response
        if not result.HasField("rejected"):
            for warning in await check_payer(client, request, options.agent_type):
                output.print_line(f"warning: {warning}", error=True)
        queued = queued_part(result)
        if follow and queued is not None and (queued.waiting_count or not result.replayed):
            if not connection.as_json:
                _print_queued(queued, error=True)
            try:
                result = await _follow_request(client, request, result, queued)
            except asyncio.CancelledError, KeyboardInterrupt:
                connection.show(result, lambda: _warn_still_queued(queued))
                raise
        if not result.replayed:
            return result
        # Imported late, because the client's model slows the start of every submission.
        from raftalloc.client.handles.keys.replays import confirm_response

        return await confirm_response(client, request, result)

    result = connection.call(call)
    if result.WhichOneof("outcome") == "rejected":
        raise rejection_error(result.rejected)
    connection.show(result, lambda: _print_result(result))
    if queued_part(result) is not None:
        raise typer.Exit(int(Exit.QUEUED))
    _require_all_live(request, result)


def _require_all_live(
    request: allocator_pb2.AllocateRequest, result: allocator_pb2.AllocateResponse
) -> None:
    """Fail unless every member is held. Early members can end while `--follow` awaits the rest."""
    members = result.granted.allocations
    live = sum(each.state != each.STATE_ENDED for each in members)
    count = max(request.count, 1)
    if live < count:
        state = "are live" if result.replayed or live < len(members) else "were granted"
        output.print_line(
            f"only {live} of {count} members {state}; the rest are not queued",
            note="release the granted ones if you do not need them",
            error=True,
        )
        raise typer.Exit(int(Exit.FAILURE))


def rejection_error(rejection: types_pb2.Rejection) -> Rejected:
    """Convert a `Rejection` message to an exception."""
    return Rejected(
        rejection.code,
        describe_reason(rejection) or rejection.code,
        field=rejection.field,
        remedy=rejection.remedy,
        numbers=rejection.numbers,
    )


async def _follow_request(
    client: Client,
    request: allocator_pb2.AllocateRequest,
    result: allocator_pb2.AllocateResponse,
    queued: allocator_pb2.Queued,
) -> allocator_pb2.AllocateResponse:
    """Watch events until no part of the request is pending, then return its grants.

    Raises:
        Rejected: The request was withdrawn before anything was granted.
    """
    granted = [allocation.id for allocation in result.granted.allocations]
    withdrawn = ""
    waiting = queued.waiting_count
    if result.replayed and not request.gang:
        # The events include the grants since the first attempt.
        waiting = max(request.count, 1) - len(granted)
    watch_request = events_pb2.WatchRequest(
        from_index=result.index,
        filter=events_pb2.EventFilter(types=["Granted", "Withdrawn"], agent_id=request.agent_id),
    )
    async with contextlib.aclosing(client.events.watch(watch_request)) as responses:
        async for response in responses:
            for event in response.events:
                detail = json.loads(event.detail_json)
                if detail["request_id"] != queued.request_id:
                    continue
                if event.type == "Withdrawn":
                    withdrawn = detail["reason"]
                    waiting = 0
                elif detail["allocation_id"] not in granted:
                    granted.append(detail["allocation_id"])
                    waiting -= 1
            if waiting <= 0:
                break
    if not granted:
        raise _withdrawal_error(queued, withdrawn, await _last_gpu_holders(client, queued))
    return await _fetch_grants(client, granted, result)


async def _last_gpu_holders(client: Client, queued: allocator_pb2.Queued) -> types_pb2.Holders:
    """Return the holders at the end of a wait for GPUs, during which a card may have been withheld."""
    if queued.why.holders.kind == GPU:
        with contextlib.suppress(RaftallocError):
            ended = await client.allocator.get(allocator_pb2.GetRequest(id=queued.request_id))
            return holders_after_wait(queued.why, ended.allocation)
    return types_pb2.Holders()


def _withdrawal_error(
    queued: allocator_pb2.Queued, reason: str, holders: types_pb2.Holders
) -> Rejected:
    if reason == "CANCELLED":
        return Rejected(reason, f"request {queued.request_id} was cancelled while it waited")
    blocker = f"; blocked by: {queued.why.message}" if queued.why.message else ""
    return Rejected(
        reason,
        "; ".join(
            (f"request {queued.request_id} was withdrawn ({reason}){blocker}", *holders.kept_cards)
        ),
        remedy=advise_on_kept_cards(queued.why.field, queued.why.remedy, holders)
        or "use a longer --wait",
        numbers=queued.why.numbers,
    )


async def _fetch_grants(
    client: Client, allocation_ids: list[int], first: allocator_pb2.AllocateResponse
) -> allocator_pb2.AllocateResponse:
    result = allocator_pb2.AllocateResponse(index=first.index, replayed=first.replayed)
    for allocation_id in allocation_ids:
        response = await client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
        allocation = response.allocation
        if allocation.end_reason == "MIGRATED":
            allocation = await follow_migrations(client, allocation_id)
        result.granted.allocations.append(allocation)
    return result


def _print_result(result: allocator_pb2.AllocateResponse) -> None:
    if result.granted.allocations:
        output.print_table(allocation_table(result.granted.allocations).with_all_columns())
        first = result.granted.allocations[0]
        if result.granted.imposed_end_ms:
            output.print_wrapped("", note=describe_imposed_end(result.granted.imposed_end_ms))
        elif not (first.expires_ms or first.ends_ms):
            output.print_line("", note="no lease and no duration: held until it is released")
    queued = queued_part(result)
    if queued is not None:
        _print_queued(queued)
    if result.replayed:
        output.print_line("", note="result of an earlier request with this key")


def _format_wait_end(queued: allocator_pb2.Queued) -> str:
    if is_endless_wait(queued.deadline_ms - to_epoch_ms("now", field="wait")):
        return "it is granted"
    return output.format_brief_time(queued.deadline_ms)


def _warn_still_queued(queued: allocator_pb2.Queued) -> None:
    """Warn on stderr that the request is still queued after Ctrl-C."""
    output.print_line(
        f"request {queued.request_id} stays in the queue until {_format_wait_end(queued)};"
        f" to cancel it: raftalloc allocation cancel {queued.request_id}",
        error=True,
    )


def _print_queued(queued: allocator_pb2.Queued, *, error: bool = False) -> None:
    """Print the queue position. Set `error` to keep stdout free for the final result."""
    count = f"{queued.waiting_count} members of " if queued.waiting_count > 1 else ""
    output.print_wrapped(
        f"{count}request {queued.request_id} queued at position {queued.position},"
        f" until {_format_wait_end(queued)}",
        note=describe_reason(queued.why),
        error=error,
    )
