"""Tables and summaries for `raftalloc pool`."""

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import types_pb2, usage_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.accounting.usage import usage_table
from raftalloc.cli.commands.events.main import summarize_event
from raftalloc.core.model.quantities import GPU

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.api.v1 import pools_pb2, simulation_pb2
    from raftalloc.cli.table import Table

_NAMES_LISTED: Final = 50
_DRY_RUN_EVENTS: Final = ("ReservationMoved", "Granted", "Ended", "Spared")
"""The effects of a move that its response does not list."""


def pool_table(pools: Iterable[pools_pb2.Pool]) -> Table:
    """Build a table with one row per pool."""
    rows = (
        (
            pool.spec.name,
            _format_type(pool),
            str(pool.nodes_count),
            str(pool.providers_count),
            _format_usage(pool) or "-",
            _format_policy(pool) or "-",
            ",".join(pool.spec.dedicated_to) or "-",
            f"{pool.size.desired} ({_format_limits(pool)})" if pool.HasField("size") else "-",
        )
        for pool in pools
    )
    counts = ("NODES#", "PROVIDERS#", "USED/CAPACITY")
    columns = ("POOL", "TYPE", *counts, "POLICY", "DEDICATED TO", "DESIRED")
    optional = ("DESIRED", "DEDICATED TO", "TYPE", "PROVIDERS", "POLICY")
    return output.table("", columns, rows, optional)


def print_change(response: pools_pb2.SetPoolResponse, verb: str) -> None:
    """Print a pool's new definition, and the work that it makes misplaced."""
    pool = response.pool
    output.print_line(f"pool {pool.spec.name} is {verb}", note=f"index {response.index}")
    counts = [("nodes", str(pool.nodes_count)), ("providers", str(pool.providers_count or ""))]
    _print_fields([*_settings(pool), *counts])
    print_misplaced(response)


def print_details(response: pools_pb2.GetPoolResponse) -> None:
    """Print everything about one pool."""
    pool = response.pool
    _print_fields(
        [
            ("pool", pool.spec.name),
            *_settings(pool),
            ("nodes", _format_names(response.node_ids) or "none"),
            ("providers", _format_names(response.provider_ids)),
            ("version", str(pool.version or "")),
        ]
    )
    if pool.kinds:
        output.print_table(usage_table(usage_pb2.UtilizationResponse(kinds=pool.kinds)))
    if response.managed:
        rows = (
            (
                node.node_id,
                node.stage,
                output.format_relative_time(node.deadline_ms),
                node.reason or "-",
            )
            for node in response.managed
        )
        output.print_table(output.table("", ("MANAGED NODE", "STAGE", "DEADLINE", "REASON"), rows))
    for note in pool.size.notes:
        output.print_line(f"the pool {note}")
    if pool.size.retry_ms:
        retry = f"the backoff ends at {output.format_time(pool.size.retry_ms)}"
        output.print_line(retry, note="or when a setting of the pool changes")
    if pool.size.scaling_due:
        output.print_line("the pool is due to be scaled", note="`raftalloc autoscale` does this")
    print_misplaced(response)


def print_move(request: pools_pb2.MoveNodesRequest, response: pools_pb2.MoveNodesResponse) -> None:
    """Print the result of a move."""
    output.print_line(f"moved {_describe_move(request)}", note=f"index {response.index}")
    print_move_effects(response)


def print_dry_run(
    request: pools_pb2.MoveNodesRequest, outcome: simulation_pb2.WhatIfOutcome
) -> None:
    """Print what a move would do."""
    output.print_line(f"would move {_describe_move(request)}", note="dry run; nothing is changed")
    print_move_effects(outcome.moved)
    for event in outcome.events:
        if event.type in _DRY_RUN_EVENTS:
            output.print_line(f"would cause: {event.type} {summarize_event(event)}")
    if hidden := outcome.events_count - len(outcome.events):
        output.print_line("", note=f"and {output.pluralize(hidden, 'more event')}")


def print_move_effects(response: pools_pb2.MoveNodesResponse) -> None:
    """Print the work that a move leaves misplaced, and the reservations that it puts at risk."""
    print_misplaced(response)
    if not response.misplaced_count:
        output.print_line("no misplaced allocations remain")
    if response.reservations_at_risk:
        ids = ", ".join(map(str, response.reservations_at_risk))
        output.print_line(f"reservations at risk, because no other node can serve them: {ids}")


def print_misplaced(
    response: pools_pb2.SetPoolResponse | pools_pb2.GetPoolResponse | pools_pb2.MoveNodesResponse,
) -> None:
    """Print the misplaced allocations, if there are any."""
    if not response.misplaced_count:
        return
    rows = (
        (
            str(each.allocation_id),
            each.agent_id,
            each.node_id,
            each.status,
            output.format_relative_time(each.deadline_ms),
        )
        for each in response.misplaced
    )
    shown = len(response.misplaced)
    output.print_line(
        f"{output.pluralize(response.misplaced_count, 'misplaced allocation')}:",
        note=f"showing the first {shown}" if shown < response.misplaced_count else "",
    )
    output.print_table(output.table("", ("ID#", "AGENT", "NODE", "STATUS", "ENDS"), rows))
    if any(each.status == "KEPT" for each in response.misplaced):
        output.print_line("", note="to clear a node, run `pool move` on it with --running drain")


def _describe_move(request: pools_pb2.MoveNodesRequest) -> str:
    target = f"to pool {request.pool}" if request.pool else "out of any pool"
    return f"{_format_names(list(dict.fromkeys(request.node_ids)))} {target}"


def _settings(pool: pools_pb2.Pool) -> list[tuple[str, str]]:
    rows = [
        ("type", _format_type(pool)),
        ("policy", _format_policy(pool)),
        ("dedicated to", ", ".join(pool.spec.dedicated_to)),
    ]
    if not pool.spec.HasField("elastic"):
        return rows
    template = pool.spec.elastic
    size = pool.size
    devices = " ".join(f"{model}:{count}" for model, count in Counter(template.devices).items())
    sizes = f"{size.desired} desired, {size.ready} ready, {size.ordered} ordered"
    return [
        *rows,
        ("node template", output.format_amounts(template.capacity)),
        ("GPUs", devices),
        ("attributes", " ".join(map("=".join, sorted(template.attributes.items())))),
        ("limits", f"{_format_limits(pool)} nodes"),
        ("cooldown", output.format_duration(template.cooldown_ms)),
        ("startup timeout", output.format_duration(template.startup_timeout_ms)),
        ("preference", str(template.preference or "")),
        ("consolidation", "on" if template.consolidate else ""),
        ("size", f"{sizes}, {size.removing} being removed"),
    ]


def _print_fields(rows: Iterable[tuple[str, str]]) -> None:
    output.print_table(output.table("", ("", ""), [row for row in rows if row[1]]))


def _format_type(pool: pools_pb2.Pool) -> str:
    if not pool.version:
        return "label"
    access = "dedicated" if pool.spec.dedicated_to else "shared"
    return f"{access}, elastic" if pool.spec.HasField("elastic") else access


def _format_policy(pool: pools_pb2.Pool) -> str:
    return output.enum_name(types_pb2.Policy.Name(pool.spec.policy)).lower()


def _format_limits(pool: pools_pb2.Pool) -> str:
    return f"{pool.spec.elastic.min_nodes} to {pool.spec.elastic.max_nodes}"


def _format_usage(pool: pools_pb2.Pool) -> str:
    return " ".join(
        f"{each.kind}={output.format_rounded(each.kind, each.used)}/{output.format_rounded(each.kind, each.capacity)}"
        + (
            f" ({output.format_rounded(each.kind, each.reserved)} reserved)"
            if each.reserved
            else ""
        )
        + (
            f" ({output.format_rounded(each.kind, each.out_of_service)} out of service)"
            if each.out_of_service and each.kind == GPU
            else ""
        )
        for each in pool.kinds
        if each.capacity or each.used
    )


def _format_names(names: Sequence[str]) -> str:
    hidden = len(names) - _NAMES_LISTED
    return ", ".join(names[:_NAMES_LISTED]) + (f" and {hidden} more" if hidden > 0 else "")
