"""`raftalloc limit`: manage rate limits, and see why callers are throttled."""

from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.api.v1 import throttle_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.limit import tables
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.cli.suggestions import reject_resource_limits
from raftalloc.client.model.names import check_name
from raftalloc.client.model.patches.limits import limit_key
from raftalloc.client.model.rate_limits import (
    DIMENSIONS,
    PolicySettings,
    check_count,
    check_limit_key,
    parse_limit_edit,
    pattern_warnings,
)
from raftalloc.errors import InvalidRequest
from raftalloc.manager.change_warnings import check_deleted_limit

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

app = typer.Typer(no_args_is_help=True, help="Manage rate limits and circuit breakers.")

_DIGITS_MAX: Final = 20

Provider = Annotated[str, typer.Argument(metavar="NAME", help="Provider name, such as openai.")]
Quota = Annotated[str, typer.Option(help="Select the limit shared by the agents under this quota.")]
Agent = Annotated[str, typer.Option("--agent", "-a", help="Select the limit of this agent.")]
EachAgent = Annotated[
    bool,
    typer.Option(
        "--each-agent",
        help="Select the limit that every agent under --quota has for itself. Default quota: root.",
    ),
]


@app.command("set")
@cluster_command
def set_limit(
    connection: Connection,
    name: Provider,
    rates: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="DIMENSION=RATE",
            help="Rates of requests, tokens, input_tokens or output_tokens, such as requests=600/min. "
            "Repeat a dimension to limit several periods. concurrency=N caps the calls in flight. "
            "requests=none/day removes one rate, and requests=none or concurrency=none all of that name.",
        ),
    ] = None,
    burst: Annotated[
        list[str] | None,
        typer.Option(
            metavar="DIMENSION=N",
            help="Bucket size for the shortest period that you name, or for its own as in requests=500/day; "
            "repeatable. Default, which `none` restores: the rate's count.",
        ),
    ] = None,
    quota: Quota = "",
    agent: Agent = "",
    each_agent: EachAgent = False,
    nested: Annotated[
        bool | None,
        typer.Option(
            "--nested/--no-nested",
            help="With --each-agent, keep a higher quota's limit for each agent in force, instead of replacing it.",
            show_default=False,
        ),
    ] = None,
    breaker: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="Circuit breaker setting: failure_percent, minimum_calls, window, open_for or probes; "
            "repeatable. `off` disables the breaker, and `on` restores its defaults.",
        ),
    ] = None,
    adaptive: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="Setting for slowing down after a 429: min_percent, decrease_percent, increase_percent "
            "or interval; repeatable. `off` keeps the full rate, and `on` restores the defaults.",
        ),
    ] = None,
    fallback_percent: Annotated[
        int | None,
        typer.Option(help="Percentage of each rate to set aside for use without a quorum."),
    ] = None,
    fallback_clients: Annotated[
        int | None,
        typer.Option(
            help="Number of clients that share the fallback rate. Default: 8.", show_default=False
        ),
    ] = None,
    own_account: Annotated[
        bool | None,
        typer.Option(
            "--own-account/--no-own-account",
            help="Keep the provider errors of --quota, --agent or each agent apart from those of other callers.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Create or change a rate limit.

    Only the dimensions, periods and settings that you name change. A change
    does not refill the limit.

    Examples:
      # Share the rate limits of one account among all callers
      raftalloc limit set openai requests=600/min tokens=200000/min
      # Let the agents of research make at most 100 of those calls a minute
      raftalloc limit set openai requests=100/min --quota research
      # Let each agent have at most four calls in flight
      raftalloc limit set openai concurrency=4 --each-agent
    """
    rates = rates or []
    reject_resource_limits(name, rates, "rates")
    by_dimension: dict[str, Any] = {}
    caps = [word for word in rates if word.startswith("concurrency=")]
    concurrency = _parse_settings(caps, "rates", "concurrency=4").get("concurrency")
    for dimension, rate in _split_pairs(rates, "rates", "requests=600/min"):
        if dimension != "concurrency":
            by_dimension.setdefault(_check_dimension(dimension, "rates"), []).append(rate)
    bursts: dict[str, list[int | str]] = {}
    for dimension, size in _split_pairs(burst or (), "burst", "requests=50"):
        bursts.setdefault(_check_dimension(dimension, "burst"), []).append(_to_integer(size))
    if not (rates or burst or breaker or adaptive) and {
        fallback_percent,
        fallback_clients,
        own_account,
        nested,
    } == {None}:
        raise InvalidRequest("DIMENSION=RATE", "is missing", "for example, requests=600/min")
    edit = parse_limit_edit(
        name,
        **by_dimension,
        burst=bursts,
        quota=quota,
        agent_id=agent,
        breaker=_parse_policy(breaker, "breaker", "open_for=30s, or off"),
        adaptive=_parse_policy(adaptive, "adaptive", "min_percent=25, or off"),
        fallback_percent=fallback_percent,
        fallback_clients=fallback_clients,
        concurrency=concurrency,
        own_account=own_account,
        each_agent=each_agent,
        nested=nested,
    )
    request = throttle_pb2.EditLimitRequest(patch=edit)
    response = connection.call(lambda client: client.throttle.edit_limit(request))
    connection.show(response, lambda: tables.print_limit(response.status))
    key = limit_key(edit)
    for warning in pattern_warnings(key):
        output.print_line(f"warning: {warning}", error=True)


@app.command("list")
@read_command
def list_limits(
    connection: Connection,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="List only this provider's limits.")
    ] = "",
) -> None:
    """List rate limits and their current levels."""
    request = throttle_pb2.ListLimitsRequest(name=check_name(name, field="name", optional=True))
    response = connection.call(lambda client: client.throttle.list_limits(request))
    connection.show(response, lambda: tables.print_limits(response.limits))


@app.command("show")
@read_command
def show_limit(
    connection: Connection,
    name: Provider,
    quota: Quota = "",
    agent: Agent = "",
    each_agent: EachAgent = False,
) -> None:
    """Show a limit's levels and settings, and why it is throttling callers."""
    request = throttle_pb2.GetLimitRequest(**check_limit_key(name, quota, agent, each_agent))
    response = connection.call(lambda client: client.throttle.get_limit(request))
    connection.show(response, lambda: tables.print_limit(response.status))


@app.command("explain")
@read_command
def explain_call(
    connection: Connection,
    name: Provider,
    cost: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="DIMENSION=N",
            help="Cost of the call, such as tokens=1200. Default: one request.",
        ),
    ] = None,
    agent: Annotated[str, typer.Option("--agent", "-a", help="ID of the calling agent.")] = "",
    quota: Annotated[
        str, typer.Option(help="The caller's quota. Default: derived from the agent ID.")
    ] = "",
    priority: Annotated[
        arguments.Priority, typer.Option(help="Priority of the call.")
    ] = arguments.Priority.MEDIUM,
    allocation: Annotated[
        int,
        typer.Option(
            metavar="ID", min=0, max=2**63 - 1, help="Use the rate granted to this allocation."
        ),
    ] = 0,
    model: Annotated[str, typer.Option(help="The model that is called.")] = "",
    workflow: Annotated[str, typer.Option(help="The workflow that pays for the call.")] = "",
) -> None:
    """Explain whether a call would be admitted now. Takes no tokens."""
    check_limit_key(name, quota, agent)
    caller = throttle_pb2.ThrottleCaller(
        name=name,
        agent_id=agent,
        agent_type=quota,
        priority=priority.message,
        allocation_id=allocation,
        model=check_name(model, field="model", optional=True),
        workflow_id=check_name(workflow, field="workflow", optional=True),
    )
    request = throttle_pb2.ExplainThrottleRequest(
        caller=caller, cost=throttle_pb2.Cost(**_parse_counts(cost or (), "cost"))
    )
    response = connection.call(lambda client: client.throttle.explain_throttle(request))
    connection.show(response, lambda: tables.print_explanation(response))


@app.command("resume")
@cluster_command
def resume_provider(
    connection: Connection,
    name: Provider,
    quota: Annotated[str, typer.Option(help="Clear only the stops within this quota.")] = "",
) -> None:
    """Clear a billing block or pause, close the breaker and restore the full rate."""
    request = throttle_pb2.ResumeProviderRequest(
        name=check_name(name, field="name"), quota=check_name(quota, field="quota", optional=True)
    )
    response = connection.call(lambda client: client.throttle.resume_provider(request))
    connection.show(
        response, lambda: output.print_line(f"resumed {name}", note=f"index {response.index}")
    )


@app.command("delete")
@cluster_command
def delete_limit(
    connection: Connection,
    name: Provider,
    quota: Quota = "",
    agent: Agent = "",
    each_agent: EachAgent = False,
) -> None:
    """Delete one rate limit. The provider's other limits stay."""
    request = throttle_pb2.DeleteLimitRequest(**check_limit_key(name, quota, agent, each_agent))
    response = connection.call(lambda client: client.throttle.delete_limit(request))
    message = f"deleted the limit on {name} for {tables.format_scope(request)}"
    connection.show(response, lambda: output.print_line(message, note=f"index {response.index}"))
    for warning in connection.call(lambda client: check_deleted_limit(client, request)):
        output.print_line(f"warning: {warning}", error=True)


def _split_pairs(words: Sequence[str], field: str, example: str) -> Iterator[tuple[str, str]]:
    for word in words:
        key, _, value = word.partition("=")
        if not (key and value):
            raise InvalidRequest(field, f"{word!r:.40} is not KEY=VALUE", f"for example, {example}")
        yield key, value


def _parse_settings(words: Sequence[str], field: str, example: str) -> dict[str, int | str]:
    """Parse pairs with unique keys, converting the values that are whole numbers."""
    settings: dict[str, int | str] = {}
    for key, value in _split_pairs(words, field, example):
        if key in settings:
            raise InvalidRequest(field, f"{key!r:.40} is specified twice", "specify it once")
        settings[key] = _to_integer(value)
    return settings


def _to_integer(text: str) -> int | str:
    """Convert a whole number, and leave any other text for the setting's own parser."""
    return int(text) if text.removeprefix("-").isdecimal() and len(text) <= _DIGITS_MAX else text


def _parse_counts(words: Sequence[str], field: str) -> dict[str, int]:
    return {
        _check_dimension(key, field): check_count(value, f"{field}.{key}", 0)
        for key, value in _parse_settings(words, field, "tokens=1200").items()
    }


def _parse_policy(words: list[str] | None, field: str, example: str) -> PolicySettings | None:
    if words in (["on"], ["off"]):
        return words == ["on"]
    return _parse_settings(words, field, example) if words else None


def _check_dimension(name: str, field: str) -> str:
    if name not in DIMENSIONS:
        raise InvalidRequest(
            field, f"unknown dimension {name!r:.40}", f"use one of {', '.join(DIMENSIONS)}"
        )
    return name
