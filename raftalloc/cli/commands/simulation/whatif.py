"""`raftalloc what-if`: simulate changes on a copy of the state.

Each step is a small command line, parsed by a private Typer app:

    submit cpu=4 memory=8 --agent auditor_01 --wait 10m
    quota auditor cpu=16 --parent compliance
    lose n3
    advance 2h

A file has one step per line, and `#` starts a comment. Options follow those of the real commands.
"""

import shlex
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.api.v1 import (
    allocator_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    simulation_pb2,
    usage_pb2,
)
from raftalloc.base.small_files import SMALL_BYTES_MAX, read_small
from raftalloc.cli import arguments, output
from raftalloc.cli.at_option import AtOptions
from raftalloc.cli.commands.events import limit_events
from raftalloc.cli.commands.events.main import EVENT_LABELS, format_details, summarize_event
from raftalloc.cli.commands.fleet.maintenance import DrainOptions
from raftalloc.cli.commands.fleet.node import CardNumber, parse_capacity
from raftalloc.cli.commands.pool.options import MoveOptions, PoolName, PoolOptions, RemoveTemplate
from raftalloc.cli.commands.pool.tables import print_move_effects
from raftalloc.cli.commands.quota import options
from raftalloc.cli.commands.quota.options import QuotaOptions
from raftalloc.cli.commands.requests.explain import print_blockers
from raftalloc.cli.commands.requests.queue import QueueOptions
from raftalloc.cli.commands.requests.tables import describe_imposed_end
from raftalloc.cli.commands.reservation.options import ReservationOptions
from raftalloc.cli.connection import Connection, cluster_command, cluster_now_ms
from raftalloc.cli.default_agent import use_own_agent
from raftalloc.cli.option_groups import (
    command_parameters,
    group_arguments,
    option_for_field,
    with_flat_signature,
)
from raftalloc.cli.registry import build_program, strip_error_prefix
from raftalloc.cli.request_options import RequestOptions, build_request
from raftalloc.client.model import quotas
from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.client.model.patches.quota_settings import parse_quota_patch
from raftalloc.client.model.patches.quotas import apply_quota_patch
from raftalloc.core.model.quantities import display_unit
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.errors import InvalidRequest
from raftalloc.values.settings import WHAT_IF_STEPS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.api.v1 import events_pb2
    from raftalloc.client.client import Client

TIMEOUT_SECONDS = 60.0
EVENTS_SHOWN = 12
_HIDDEN_EVENTS: Final = (
    *("Answered", "Refused", "Queued", "Sought", "Unpromised", "ReservationChecked"),
    *(
        "WeightsSet",
        "WorkloadSet",
        "SessionOpened",
        "SessionClosed",
        "SessionsExpired",
        "SeriesExtended",
    ),
    *("CapacityAwaited", "CapacityWaitEnded"),
    *limit_events.BOOKKEEPING,
)
"""Event types that repeat a step's outcome or are only bookkeeping."""


@cluster_command
def what_if(
    connection: Connection,
    moment: AtOptions,
    typed: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="STEP", help='Steps, each in quotes: "submit cpu=4 -a a_1" "advance 2h".'
        ),
    ] = None,
    file: Annotated[
        str,
        typer.Option(
            "--file",
            "-f",
            metavar="FILE",
            help="Read steps from this file, one per line; - for stdin.",
        ),
    ] = "",
) -> None:
    """Simulate changes on a copy of the current or a past state.

    These steps are written like the commands of the same name: submit, renew,
    resize, migrate, release, terminate, cancel, prioritize, register, cordon,
    uncordon, drain and remove. The steps reserve, trigger, pool, move, quota, rule
    and queue follow `reservation create`, `reservation trigger`, `pool update` (which
    here also creates), `pool move`, `quota set`, `quota rule try` and `queue set`.

    Use `lose NODE` and `return NODE` to simulate a failure and recovery, `measure
    NODE KIND=PERCENT` to set measured load, and `advance DURATION` to move the
    clock.
    """
    lines = list(typed or [])
    if len(lines) > 1 and lines[0] in STEP_NAMES:
        remedy = f'put each step in quotes: "{" ".join(lines)}"'
        raise InvalidRequest("STEP", f"{lines[0]} has no arguments", remedy)
    if file:
        lines += _read_lines(file)
    shown = [line.strip() for line in lines if line.partition("#")[0].strip()]
    if len(shown) > WHAT_IF_STEPS_MAX:
        remedy = f"use at most {WHAT_IF_STEPS_MAX}"
        raise InvalidRequest("steps", f"has too many items ({len(shown)})", remedy)
    at_index, at_time_ms = moment.resolve(connection)
    pools = _read_pools(connection, lines, at_index, at_time_ms)
    definitions = _read_quotas(connection, lines, at_index, at_time_ms)
    steps = parse_steps(
        lines, now_ms=_now_ms(connection, lines), pools=pools, definitions=definitions
    )
    request = simulation_pb2.WhatIfRequest(steps=steps, at_index=at_index, at_time_ms=at_time_ms)
    timeout = max(connection.timeout, TIMEOUT_SECONDS)

    async def call(client: Client) -> simulation_pb2.WhatIfResponse:
        await use_own_agent(connection, client, *(step.allocate for step in request.steps))
        return await client.simulation.what_if(request, timeout=timeout)

    response = connection.call(call)
    connection.show(response, lambda: _print_simulation(shown, response))
    for warning in response.budget_warnings:
        output.print_line(f"warning: {warning}", error=True)
    if response.has_incomplete_budgets:
        problem = "the new budgets lack their earlier spending, because the rollups lag; try again"
        output.print_line(f"warning: {problem}", error=True)


def _read_lines(file: str) -> list[str]:
    """Read lines from a file, or from stdin for `-`."""
    try:
        content = (
            sys.stdin.buffer.read(SMALL_BYTES_MAX + 1) if file == "-" else read_small(Path(file))
        )
        if len(content) > SMALL_BYTES_MAX:
            raise InvalidRequest(
                "file", f"is larger than {SMALL_BYTES_MAX} bytes", "use fewer steps"
            )
        return content.decode("utf-8-sig").splitlines()
    except UnicodeDecodeError as error:
        raise InvalidRequest("file", f"{file} is not UTF-8 text", "save it as UTF-8") from error
    except OSError as error:
        raise InvalidRequest("file", f"{file}: {error}", "pass a readable text file") from error


def _now_ms(connection: Connection, lines: Sequence[str]) -> int:
    """Return the cluster time, or 0 without a call if no step needs it."""
    needs_clock = any(option in line for line in lines for option in ("--start", "--deadline"))
    return connection.call(cluster_now_ms) if needs_clock else 0


def _read_pools(
    connection: Connection, lines: Sequence[str], at_index: int, at_time_ms: int
) -> list[pools_pb2.PoolSpec]:
    """Return the definitions that `pool` steps change, without a call if there is no such step."""
    if not any(line.split()[:1] == ["pool"] for line in lines):
        return []
    request = pools_pb2.ListPoolsRequest(at_index=at_index, at_time_ms=at_time_ms)
    response = connection.call(lambda client: client.pools.list_pools(request))
    return [each.spec for each in response.pools]


def _read_quotas(
    connection: Connection, lines: Sequence[str], at_index: int, at_time_ms: int
) -> list[quotas_pb2.QuotaNode]:
    """Return the definitions that `quota` steps change, without a call if there is no such step."""
    if not any(line.split()[:1] == ["quota"] for line in lines):
        return []
    request = quotas_pb2.ListQuotasRequest(at_index=at_index, at_time_ms=at_time_ms)
    response = connection.call(lambda client: client.quotas.list_quotas(request))
    return [quotas.definition_from_usage(each, each.agent_type) for each in response.quotas]


def _print_simulation(lines: Sequence[str], response: simulation_pb2.WhatIfResponse) -> None:
    start_time = output.format_brief_time(response.at_ms)
    output.print_wrapped(
        f"simulating on the state at index {response.index}",
        note=f"{start_time}; the cluster is not changed",
    )
    for number, (line, outcome) in enumerate(zip(lines, response.outcomes, strict=True), 1):
        output.print_wrapped(f"{number}. {line}")
        output.print_wrapped(f"   {describe_outcome(outcome)}")
        _print_events(outcome)
        if outcome.HasField("moved"):
            print_move_effects(outcome.moved)
        if outcome.HasField("why"):
            print_blockers(outcome.why)
    _print_usage(response.before, response.after)
    if response.queue:
        rows = [
            (
                str(change.request_id),
                change.agent_id,
                str(change.position_before or "-"),
                str(change.position_after or "-"),
            )
            for change in response.queue
        ]
        output.print_table(output.table("", ("REQUEST#", "AGENT", "POSITION#", "AFTER#"), rows))


def describe_outcome(outcome: simulation_pb2.WhatIfOutcome) -> str:
    """Summarize a step's outcome in one line."""
    if outcome.HasField("rejected"):
        return f"rejected: {outcome.rejected.message}"
    if not outcome.HasField("allocated"):
        return f"done, at {output.format_brief_time(outcome.at_ms)}"
    return _describe_allocation(outcome.allocated)


def _describe_allocation(response: allocator_pb2.AllocateResponse) -> str:
    if response.HasField("rejected"):
        return f"rejected: {response.rejected.message}"
    if response.HasField("queued"):
        queued = response.queued
        why = f": {queued.why.message}" if queued.why.message else ""
        return f"request {queued.request_id} queued at position {queued.position}{why}"
    granted = response.granted
    node_ids = sorted(
        {allocation.node_id for allocation in granted.allocations if allocation.node_id}
    )
    ids = [allocation.id for allocation in granted.allocations]
    name = str(ids[0]) if len(ids) == 1 else f"{ids[0]} to {ids[-1]}"
    waiting = f", {granted.queued.waiting_count} waiting" if granted.HasField("queued") else ""
    end = f"; {describe_imposed_end(granted.imposed_end_ms)}" if granted.imposed_end_ms else ""
    return f"granted {name}" + (f" on {', '.join(node_ids)}" if node_ids else "") + waiting + end


def _print_events(outcome: simulation_pb2.WhatIfOutcome) -> None:
    """Print a step's side effects, omitting events that its outcome already covers."""
    side_effects = [
        event
        for event in outcome.events
        if event.type not in _HIDDEN_EVENTS
        and not (outcome.HasField("allocated") and event.type == "Granted")
    ]
    for event in side_effects[:EVENTS_SHOWN]:
        note = ", ".join(
            filter(None, (EVENT_LABELS.get(event.type), output.format_brief_time(event.at_ms)))
        )
        output.print_wrapped(f"   {event.type} {_summarize(event)}", note=note)
    hidden = max(0, len(side_effects) - EVENTS_SHOWN) + outcome.events_count - len(outcome.events)
    if hidden:
        output.print_wrapped("", note=f"   and {hidden} more events")


def _summarize(event: events_pb2.Event) -> str:
    if event.type.startswith(("Pool", "Reservation", "NodeMoved")):
        return summarize_event(event)
    summary = event.agent_id or event.node_id or format_details(event)
    return f"{event.subject} {summary}" if event.subject else summary


def _print_usage(
    before: usage_pb2.UtilizationResponse, after: usage_pb2.UtilizationResponse
) -> None:
    """Print the usage of each resource kind before and after the steps."""
    old = {kind.kind: kind for kind in before.kinds}
    rows = []
    for kind in after.kinds:
        previous = old.get(kind.kind, usage_pb2.KindUtilization())
        change = kind.used - previous.used
        sign = "+" if change > 0 else ""
        rows.append(
            (
                kind.kind,
                output.format_rounded(kind.kind, previous.used),
                output.format_rounded(kind.kind, kind.used),
                f"{sign}{output.format_rounded(kind.kind, change)}" if change else "",
                output.format_rounded(kind.kind, kind.capacity),
                display_unit(kind.kind),
            )
        )
    columns = ("KIND", "USED#", "AFTER#", "CHANGE#", "CAPACITY#", "UNIT")
    output.print_table(output.table("", columns, rows, ("UNIT",)))
    output.print_wrapped(
        f"{before.active_allocations} -> {after.active_allocations} live,"
        f" {before.waiting_requests} -> {after.waiting_requests} waiting,"
        f" {before.nodes_ready} -> {after.nodes_ready} nodes ready"
    )


Step = simulation_pb2.WhatIfStep
Resources = Annotated[list[str], typer.Argument(metavar="KIND=AMOUNT")]
NodeId = Annotated[str, typer.Argument(metavar="NODE")]
TargetId = Annotated[int, typer.Argument(metavar="ID", min=1)]

_app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
_steps: dict[str, Callable[..., None]] = {}


def parse_steps(
    lines: Iterable[str],
    *,
    now_ms: int,
    pools: Iterable[pools_pb2.PoolSpec] = (),
    definitions: Iterable[quotas_pb2.QuotaNode] = (),
) -> list[Step]:
    """Parse one step per line, ignoring blank lines and comments.

    `pools` and `definitions` have the pools and quotas before the first step.

    Raises:
        InvalidRequest: A step is invalid. The field names the step.
    """
    _clock["now_ms"] = now_ms
    _pools.clear()
    _pools.update((spec.name, spec) for spec in pools)
    _quotas.clear()
    _quotas.update((each.name, each) for each in definitions)
    steps = []
    for number, line in enumerate(lines, 1):
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            raise InvalidRequest(
                f"step {number}", f"{line!r}: {error}", "close the quote"
            ) from None
        if words:
            steps.append(_parse_step(number, words))
    return steps


@cache
def _step_program() -> Any:
    """Build the parser once, since that takes far longer than parsing a step."""
    return build_program(_app)


def _parse_step(number: int, words: list[str]) -> Step:
    try:
        step = _step_program().main(words, prog_name="step", standalone_mode=False)
    except InvalidRequest as error:
        field = f"step {number} ({words[0]}): {option_for_field(error.field, _steps[words[0]])}"
        raise InvalidRequest(field, error.problem, error.remedy) from error
    except Exception as error:
        # Click's exception types are internal to Typer, so detect them by `format_message`.
        strip_error_prefix(error)
        problem = getattr(error, "format_message", None)
        if problem is None:
            raise
        valid_steps = ", ".join(STEP_NAMES)
        raise InvalidRequest(
            f"step {number}", str(problem()), f"valid steps: {valid_steps}"
        ) from None
    if not isinstance(step, Step):  # The step was `--help`.
        raise InvalidRequest(
            f"step {number}", "--help is not a step", f"valid steps: {', '.join(STEP_NAMES)}"
        )
    return step


def _register_step(name: str) -> Callable[[Callable[..., Step]], Callable[..., Step]]:
    """Register a step parser under `name`, expanding its option groups."""

    def add(build: Callable[..., Step]) -> Callable[..., Step]:
        parameters = command_parameters(build)

        def run(**values: Any) -> Step:
            return build(**group_arguments(parameters, values))

        # Steps return a value.
        _steps[name] = with_flat_signature(run, build, parameters, [])  # type: ignore[arg-type]
        _app.command(name)(_steps[name])
        return build

    return add


_clock: dict[str, int] = {"now_ms": 0}
"""Reference time for relative timestamps such as `+10m`."""
_pools: dict[str, pools_pb2.PoolSpec] = {}
"""Pool definitions after the steps parsed so far."""
_quotas: dict[str, quotas_pb2.QuotaNode] = {}
"""Quota definitions after the steps parsed so far."""


@_register_step("submit")
def submit(resources: Resources, options: RequestOptions) -> Step:
    """Request resources."""
    return Step(allocate=build_request(resources, options))


@_register_step("renew")
def renew(allocation_id: TargetId, extend: Annotated[str, typer.Option()] = "0") -> Step:
    """Renew a lease and optionally extend the run time."""
    extension_ms = arguments.parse_duration(extend, field="extend")
    request = allocator_pb2.RenewRequest(allocation_id=allocation_id, extension_ms=extension_ms)
    return Step(renew=request)


@_register_step("resize")
def resize(allocation_id: TargetId, resources: Resources) -> Step:
    """Resize an allocation to the given resources."""
    request = allocator_pb2.ResizeRequest(
        allocation_id=allocation_id, resources=arguments.parse_resources(resources)
    )
    return Step(resize=request)


@_register_step("migrate")
def migrate(
    allocation_id: TargetId,
    to: Annotated[str, typer.Option(metavar="NODE")] = "",
    deadline: Annotated[str, typer.Option(metavar="DURATION")] = "5m",
) -> Step:
    """Migrate an allocation, ending the original by the deadline."""
    grace_ms = arguments.parse_duration(deadline, field="deadline")
    request = allocator_pb2.MigrateRequest(
        allocation_id=allocation_id, to_node_id=to, grace_ms=grace_ms
    )
    return Step(migrate=request)


@_register_step("release")
def release(allocation_id: TargetId) -> Step:
    """Release an allocation."""
    return Step(release=allocator_pb2.ReleaseRequest(allocation_id=allocation_id))


@_register_step("terminate")
def terminate(allocation_id: TargetId, reason: Annotated[str, typer.Option()] = "what-if") -> Step:
    """End any owner's allocation."""
    return Step(
        terminate=allocator_pb2.TerminateRequest(allocation_id=allocation_id, reason=reason)
    )


@_register_step("cancel")
def cancel(request_id: TargetId) -> Step:
    """Cancel a pending request."""
    return Step(cancel=allocator_pb2.CancelRequest(request_id=request_id))


@_register_step("prioritize")
def prioritize(
    request_id: TargetId,
    priority: Annotated[arguments.Priority, typer.Argument(case_sensitive=False)],
) -> Step:
    """Change the priority of a pending request."""
    request = queue_pb2.PrioritizeRequest(request_id=request_id, priority=priority.message)
    return Step(prioritize=request)


@_register_step("reserve")
def reserve(options: ReservationOptions) -> Step:
    """Reserve resources for a time window, on a schedule or on a condition."""
    return Step(reserve=options.to_request(_clock["now_ms"]))


@_register_step("trigger")
def trigger(name: Annotated[str, typer.Argument(metavar="NAME")]) -> Step:
    """Fire the conditional reservations that wait for a name."""
    return Step(trigger=reservations_pb2.TriggerRequest(name=name))


@_register_step("pool")
def pool(name: PoolName, options: PoolOptions, remove_template: RemoveTemplate = False) -> Step:
    """Create a pool, or change the given settings of one."""
    change = options.to_change(remove_template=remove_template)
    _pools[name] = change.apply(_pools.get(name, pools_pb2.PoolSpec(name=name)))
    return Step(set_pool=pools_pb2.SetPoolRequest(spec=_pools[name], version=ANY_VERSION))


@_register_step("move")
def move(options: MoveOptions) -> Step:
    """Move nodes and providers to a pool."""
    return Step(move_nodes=options.to_request())


@_register_step("register")
def register(
    node_id: NodeId,
    capacity: Annotated[list[str] | None, typer.Argument(metavar="KIND=AMOUNT")] = None,
    gpu: Annotated[list[str] | None, typer.Option(metavar="MODEL[:COUNT]")] = None,
    attribute: Annotated[list[str] | None, typer.Option("--attribute", "-a")] = None,
    provider: Annotated[bool, typer.Option("--provider")] = False,
) -> Step:
    """Register a node or provider, or replace its resources."""
    devices = arguments.parse_devices(gpu or [])
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id,
        provider=provider,
        capacity=parse_capacity(capacity or [], devices),
        devices=devices,
        attributes=arguments.parse_attributes(attribute or []),
        static=True,
    )
    return Step(register_node=request)


@_register_step("cordon")
def cordon(node_id: NodeId, gpu: CardNumber = None) -> Step:
    """Mark a node or one GPU unschedulable."""
    return Step(cordon=fleet_pb2.CordonRequest(node_id=node_id, gpu=gpu))


@_register_step("uncordon")
def uncordon(node_id: NodeId, gpu: CardNumber = None) -> Step:
    """Mark a node or one GPU schedulable."""
    return Step(uncordon=fleet_pb2.UncordonRequest(node_id=node_id, gpu=gpu))


@_register_step("drain")
def drain(node_id: NodeId, options: DrainOptions) -> Step:
    """Migrate allocations off a node, at once or for a maintenance window."""
    return Step(drain=options.to_request(node_id, _clock["now_ms"]))


@_register_step("remove")
def remove(node_id: NodeId, force: Annotated[bool, typer.Option("--force")] = False) -> Step:
    """Remove a node. With --force, end its allocations."""
    return Step(remove_node=fleet_pb2.RemoveNodeRequest(node_id=node_id, force=force))


@_register_step("lose")
def lose(node_id: NodeId) -> Step:
    """Mark a node as lost."""
    return Step(lose_node=node_id)


@_register_step("return")
def come_back(node_id: NodeId) -> Step:
    """Bring a lost node back."""
    return Step(return_node=node_id)


@_register_step("measure")
def measure(
    node_id: NodeId,
    shares: Annotated[list[str] | None, typer.Argument(metavar="KIND=PERCENT")] = None,
) -> Step:
    """Set a node's measured utilization, as in `measure n1 cpu=80`. Omit values to clear it."""
    request = fleet_pb2.MeasureNodeRequest(
        node_id=node_id, shares=arguments.parse_percentages(shares or [])
    )
    return Step(measure_node=request)


@_register_step("quota")
def quota(
    agent_type: Annotated[str, typer.Argument(metavar="TYPE")],
    rules: QuotaOptions,
    limits: Annotated[list[str] | None, typer.Argument(metavar="KIND=AMOUNT")] = None,
    parent: Annotated[str, typer.Option()] = "",
    weight: Annotated[str, typer.Option()] = "",
) -> Step:
    """Create or change a quota, keeping the kinds, periods and settings that are not named."""
    values = options.collect_settings(rules, limits, parent, weight)
    definition = _quotas.setdefault(agent_type, quotas_pb2.QuotaNode(name=agent_type))
    apply_quota_patch(definition, parse_quota_patch(agent_type, values))
    if values.keys() & {
        "limits",
        "budgets",
    }:  # A cap such as api_quota=10000/day is stored in both.
        values |= dict.fromkeys(("limits", "budgets"))
    names = map(quotas.api_name, values)
    return Step(change_quota=simulation_pb2.ChangeQuotaStep(node=definition, given=names))


@_register_step("rule")
def rule(
    agent_type: Annotated[str, typer.Argument(metavar="QUOTA")],
    text: Annotated[str, typer.Argument(metavar="RULE")],
    name: Annotated[str, typer.Option()] = "tried",
) -> Step:
    """Add an adjustment rule, as in `rule risk 'waits>5m: limit+20%, for=10m'`."""
    adjustment = parse_adjustment(name, text, field="RULE")
    if agent_type in _quotas:
        patch = parse_quota_patch(agent_type, {"adjustments": {name: text}})
        apply_quota_patch(_quotas[agent_type], patch)
    return Step(
        adjust_quota=simulation_pb2.AdjustQuotaStep(agent_type=agent_type, adjustment=adjustment)
    )


@_register_step("queue")
def queue(options: QueueOptions) -> Step:
    """Change the queue settings, keeping those omitted."""
    return Step(set_queue=options.to_request())


@_register_step("advance")
def advance(length: Annotated[str, typer.Argument(metavar="DURATION")]) -> Step:
    """Advance the clock."""
    return Step(advance_ms=arguments.parse_duration(length, field="length"))


STEP_NAMES: Final = tuple(_steps)
