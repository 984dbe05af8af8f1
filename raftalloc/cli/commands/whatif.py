"""`raftalloc what-if`: try things on a copy of the state, and see what would come of them.

The steps of a what-if, as they are typed: each is a small command line of its own.

    submit cpu=4 memory=8 --agent auditor_01 --wait 10m
    quota auditor cpu=16 --parent compliance
    lose n3
    advance 2h

A file has one step a line; what follows `#` is a remark. Options are those of the commands of the same name.
"""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from typer.main import get_command

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, reservations_pb2, simulation_pb2, usage_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.at_option import Moment
from raftalloc.cli.commands.events import details
from raftalloc.cli.commands.explain import draw_blockers
from raftalloc.cli.commands.node import capacity_of
from raftalloc.cli.commands.queue import QueueOptions
from raftalloc.cli.commands.quota import options
from raftalloc.cli.commands.quota.options import RuleOptions
from raftalloc.cli.connection import Connection, connected, group_now_ms
from raftalloc.cli.option_groups import disguised, gathered, wanted_by
from raftalloc.cli.registry import plainly
from raftalloc.cli.request_options import RequestOptions, request_of
from raftalloc.client.model import quotas
from raftalloc.client.model.adjustments import adjustment_of
from raftalloc.core.model.quantities import text_of, unit_of
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

TIMEOUT_SECONDS = 60.0
EVENTS_SHOWN = 12
_UNTOLD: Final = (
    *("Answered", "Refused", "Queued", "Sought", "Unpromised"),
    *("WeightsSet", "WorkloadSet", "SessionOpened", "SessionsExpired"),
)
"""Events that the outcome of a step tells already, or that only keep the books."""


@connected
def what_if(
    connection: Connection,
    moment: Moment,
    typed: Annotated[
        list[str] | None,
        typer.Argument(metavar="STEP", help='Each in quotes: "submit cpu=4 -a a_1" "advance 2h".'),
    ] = None,
    file: Annotated[
        str, typer.Option("--file", "-f", metavar="FILE", help="Steps, one a line; - is stdin.")
    ] = "",
) -> None:
    """Try steps on a copy of the state, as it is or was, and show what comes of them. Changes nothing.

    A step is written like the command of its name: submit, renew, resize, release, cancel, reserve, register, cordon,
    uncordon, drain, remove, quota, queue; and lose and return (a node), advance (the time). See docs/cli.md.
    """
    lines = list(typed or [])
    if len(lines) > 1 and lines[0] in VERBS:
        remedy = f'put each step in quotes: "{" ".join(lines)}"'
        raise InvalidRequest("STEP", f"{lines[0]} stands alone", remedy)
    if file:
        lines += _lines(file)
    asked = parse(lines, now_ms=_now_ms(connection, lines))
    at_index, at_time_ms = moment.resolved(connection)
    request = simulation_pb2.WhatIfRequest(steps=asked, at_index=at_index, at_time_ms=at_time_ms)
    timeout = max(connection.timeout, TIMEOUT_SECONDS)
    answer = connection.ask(lambda client: client.simulation.what_if(request, timeout=timeout))
    shown = [line.strip() for line in lines if line.partition("#")[0].strip()]
    connection.show(answer, lambda: _draw(shown, answer))


def _lines(file: str) -> list[str]:
    """Of a file, or of stdin."""
    if file == "-":
        return sys.stdin.read().splitlines()
    try:
        return Path(file).read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest("file", f"{file}: {error}", "name a text file of steps") from error


def _now_ms(connection: Connection, lines: Sequence[str]) -> int:
    """What time it is in the group; asked only where a step names a moment."""
    named = any(option in line for line in lines for option in ("--start", "--deadline"))
    return connection.ask(group_now_ms) if named else 0


def _draw(lines: Sequence[str], answer: simulation_pb2.WhatIfResponse) -> None:
    began = output.moment(answer.at_ms)
    output.say(f"on a copy of the state at index {answer.index}", note=f"{began}; nothing is done")
    for number, (line, outcome) in enumerate(zip(lines, answer.outcomes, strict=True), 1):
        output.say(f"{number}. {line}")
        output.say(f"   {words_of(outcome)}")
        _draw_events(outcome)
        if outcome.HasField("why"):
            draw_blockers(outcome.why)
    _draw_usage(answer.before, answer.after)
    if answer.queue:
        rows = [
            (
                str(change.request_id),
                change.agent_id,
                str(change.position_before or "-"),
                str(change.position_after or "-"),
            )
            for change in answer.queue
        ]
        output.console().print(output.table("", ("REQUEST#", "AGENT", "PLACE#", "THEN#"), rows))


def words_of(outcome: simulation_pb2.WhatIfOutcome) -> str:
    """What a step came to, in a line."""
    if outcome.HasField("rejected"):
        return f"refused: {outcome.rejected.message}"
    if not outcome.HasField("allocated"):
        return f"done, at {output.moment(outcome.at_ms)}"
    return _allocated(outcome.allocated)


def _allocated(response: allocator_pb2.AllocateResponse) -> str:
    if response.HasField("rejected"):
        return f"refused: {response.rejected.message}"
    if response.HasField("queued"):
        queued = response.queued
        why = f": {queued.why.message}" if queued.why.message else ""
        return f"request {queued.request_id} waits at place {queued.position}{why}"
    granted = response.granted
    where = sorted({each.node_id for each in granted.allocations if each.node_id})
    ids = [each.id for each in granted.allocations]
    name = str(ids[0]) if len(ids) == 1 else f"{ids[0]} to {ids[-1]}"
    waiting = f", {granted.queued.waiting_count} wait" if granted.HasField("queued") else ""
    return f"granted {name}" + (f" on {', '.join(where)}" if where else "") + waiting


def _draw_events(outcome: simulation_pb2.WhatIfOutcome) -> None:
    """What else happened: not the events that the outcome itself tells of."""
    others = [
        event
        for event in outcome.events
        if event.type not in _UNTOLD
        and not (outcome.HasField("allocated") and event.type == "Granted")
    ]
    for event in others[:EVENTS_SHOWN]:
        about = event.agent_id or event.node_id or details(event)
        subject = f" {event.subject}" if event.subject else ""
        output.say(f"   {event.type}{subject} {about}", note=output.moment(event.at_ms))
    hidden = max(0, len(others) - EVENTS_SHOWN) + outcome.events_count - len(outcome.events)
    if hidden:
        output.say("", note=f"   and {hidden} events more")


def _draw_usage(
    before: usage_pb2.UtilizationResponse, after: usage_pb2.UtilizationResponse
) -> None:
    """Before and after, by kind."""
    old = {kind.kind: kind for kind in before.kinds}
    rows = []
    for kind in after.kinds:
        was = old.get(kind.kind, usage_pb2.KindUtilization())
        change = kind.used - was.used
        sign = "+" if change > 0 else ""
        rows.append(
            (
                kind.kind,
                text_of(kind.kind, was.used),
                text_of(kind.kind, kind.used),
                f"{sign}{text_of(kind.kind, change)}" if change else "",
                text_of(kind.kind, kind.capacity),
                unit_of(kind.kind),
            )
        )
    columns = ("KIND", "USED#", "THEN#", "CHANGE#", "CAPACITY#", "UNIT")
    output.console().print(output.table("", columns, rows))
    output.say(
        f"{before.active_allocations} -> {after.active_allocations} live,"
        f" {before.waiting_requests} -> {after.waiting_requests} waiting,"
        f" {before.nodes_ready} -> {after.nodes_ready} nodes ready"
    )


Step = simulation_pb2.WhatIfStep
Words = Annotated[list[str], typer.Argument(metavar="KIND=AMOUNT")]
NodeId = Annotated[str, typer.Argument(metavar="NODE")]
Number = Annotated[int, typer.Argument(metavar="ID", min=1)]
Deadline = Annotated[str, typer.Option(metavar="TIME")]

_app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


def parse(lines: Iterable[str], *, now_ms: int) -> list[Step]:
    """Steps as typed; empty lines and remarks are passed over. Raises InvalidRequest, which names the step."""
    _clock["now_ms"] = now_ms
    steps = []
    for number, line in enumerate(lines, 1):
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            raise InvalidRequest(
                f"step {number}", f"{line!r}: {error}", "close the quote"
            ) from None
        if words:
            steps.append(_step_of(number, words))
    return steps


def _step_of(number: int, words: list[str]) -> Step:
    try:
        step = get_command(_app).main(words, prog_name="step", standalone_mode=False)
    except InvalidRequest as error:
        field = f"step {number} ({words[0]}): {error.field}"
        raise InvalidRequest(field, error.problem, error.remedy) from error
    except Exception as error:
        # What Click finds wrong with words; its exceptions are Typer's affair, and have a message in common.
        plainly(error)
        problem = getattr(error, "format_message", None)
        if problem is None:
            raise
        known = ", ".join(VERBS)
        raise InvalidRequest(f"step {number}", str(problem()), f"there are {known}") from None
    if not isinstance(step, Step):  # --help
        raise InvalidRequest(f"step {number}", "asks for help", f"there are {', '.join(VERBS)}")
    return step


def _verb(name: str) -> Callable[[Callable[..., Step]], Callable[..., Step]]:
    """A step of this name. As with commands, a parameter that is a dataclass stands for its fields."""

    def add(make: Callable[..., Step]) -> Callable[..., Step]:
        wanted = wanted_by(make)

        def run(**given: Any) -> Step:
            return make(**gathered(wanted, given))

        _app.command(name)(disguised(run, make, wanted, []))  # type: ignore[arg-type]  # what it answers is handed on
        return make

    return add


_clock: dict[str, int] = {"now_ms": 0}
"""What `+10m` counts from."""


@_verb("submit")
def submit(resources: Words, options: RequestOptions) -> Step:
    """Somebody asks for resources."""
    return Step(allocate=request_of(resources, options))


@_verb("renew")
def renew(allocation_id: Number, extend: Annotated[str, typer.Option()] = "0") -> Step:
    """A lease is renewed, the run time extended."""
    extension_ms = arguments.duration(extend, field="extend")
    request = allocator_pb2.RenewRequest(allocation_id=allocation_id, extension_ms=extension_ms)
    return Step(renew=request)


@_verb("resize")
def resize(allocation_id: Number, resources: Words) -> Step:
    """An allocation is made larger or smaller: all that it is to hold."""
    request = allocator_pb2.ResizeRequest(
        allocation_id=allocation_id, resources=arguments.resources(resources)
    )
    return Step(resize=request)


@_verb("migrate")
def migrate(
    allocation_id: Number,
    to: Annotated[str, typer.Option(metavar="NODE")] = "",
    deadline: Annotated[str, typer.Option(metavar="DURATION")] = "5m",
) -> Step:
    """An allocation is given another place, and the old one ends by then."""
    grace_ms = arguments.duration(deadline, field="deadline")
    request = allocator_pb2.MigrateRequest(
        allocation_id=allocation_id, to_node_id=to, grace_ms=grace_ms
    )
    return Step(migrate=request)


@_verb("release")
def release(allocation_id: Number) -> Step:
    """An allocation is given back."""
    return Step(release=allocator_pb2.ReleaseRequest(allocation_id=allocation_id))


@_verb("cancel")
def cancel(request_id: Number) -> Step:
    """What waits of a request is withdrawn."""
    return Step(cancel=allocator_pb2.CancelRequest(request_id=request_id))


@_verb("reserve")
def reserve(
    workflow: Annotated[str, typer.Argument(metavar="WORKFLOW")],
    resources: Words,
    start: Annotated[str, typer.Option(metavar="TIME")],
    duration: Annotated[str, typer.Option(metavar="DURATION")],
    agent_type: Annotated[str, typer.Option("--type")] = "",
) -> Step:
    """A window is booked."""
    request = reservations_pb2.ReserveRequest(
        workflow_id=workflow,
        agent_type=agent_type,
        resources=arguments.resources(resources),
        start_ms=arguments.moment(start, field="start", now_ms=_clock["now_ms"]),
        duration_ms=arguments.duration(duration, field="duration"),
    )
    return Step(reserve=request)


@_verb("register")
def register(
    node_id: NodeId,
    capacity: Annotated[list[str] | None, typer.Argument(metavar="KIND=AMOUNT")] = None,
    gpu: Annotated[list[str] | None, typer.Option(metavar="MODEL[:COUNT]")] = None,
    attribute: Annotated[list[str] | None, typer.Option("--attribute", "-a")] = None,
    provider: Annotated[bool, typer.Option("--provider")] = False,
) -> Step:
    """There is another node or provider, or one has these resources instead."""
    devices = arguments.devices(gpu or [])
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id,
        provider=provider,
        capacity=capacity_of(capacity or [], devices),
        devices=devices,
        attributes=arguments.attributes(attribute or []),
        static=True,
    )
    return Step(register_node=request)


@_verb("cordon")
def cordon(node_id: NodeId) -> Step:
    """Nothing more is granted on a node."""
    return Step(cordon=fleet_pb2.CordonRequest(node_id=node_id))


@_verb("uncordon")
def uncordon(node_id: NodeId) -> Step:
    """It is granted on again."""
    return Step(uncordon=fleet_pb2.UncordonRequest(node_id=node_id))


@_verb("drain")
def drain(
    node_id: NodeId,
    deadline: Deadline = "",
    in_place: Annotated[bool, typer.Option("--in-place")] = False,
) -> Step:
    """A node is emptied: what finds room elsewhere moves, what is left at the deadline ends."""
    request = fleet_pb2.DrainRequest(node_id=node_id, in_place=in_place)
    if deadline:
        now_ms = _clock["now_ms"]
        request.deadline_ms = arguments.deadline(deadline, field="deadline", now_ms=now_ms)
    return Step(drain=request)


@_verb("remove")
def remove(node_id: NodeId, force: Annotated[bool, typer.Option("--force")] = False) -> Step:
    """A node is forgotten; with --force what is on it ends."""
    return Step(remove_node=fleet_pb2.RemoveNodeRequest(node_id=node_id, force=force))


@_verb("lose")
def lose(node_id: NodeId) -> Step:
    """A node is not heard of any more."""
    return Step(lose_node=node_id)


@_verb("return")
def come_back(node_id: NodeId) -> Step:
    """A lost node is heard of again."""
    return Step(return_node=node_id)


@_verb("measure")
def measure(
    node_id: NodeId,
    shares: Annotated[list[str] | None, typer.Argument(metavar="KIND=PERCENT")] = None,
) -> Step:
    """A node is as busy as this, whoever uses it: `measure n1 cpu=80`. Without figures: it reports nothing."""
    request = fleet_pb2.MeasureNodeRequest(node_id=node_id, shares=arguments.percents(shares or []))
    return Step(measure_node=request)


@_verb("quota")
def quota(
    agent_type: Annotated[str, typer.Argument(metavar="TYPE")],
    rules: RuleOptions,
    limits: Annotated[list[str] | None, typer.Argument(metavar="KIND=AMOUNT")] = None,
    parent: Annotated[str, typer.Option()] = "",
    weight: Annotated[str, typer.Option()] = "",
) -> Step:
    """Rules of an agent type or group: each that is named is replaced as a whole, the others stay."""
    given = options.given(rules, limits, parent, weight)
    node = quotas.node_of(agent_type, given, at="")
    names = map(quotas.api_name, given)
    return Step(change_quota=simulation_pb2.ChangeQuotaStep(node=node, given=names))


@_verb("rule")
def rule(
    agent_type: Annotated[str, typer.Argument(metavar="QUOTA")],
    text: Annotated[str, typer.Argument(metavar="RULE")],
    name: Annotated[str, typer.Option()] = "tried",
) -> Step:
    """A quota gets a rule that adjusts it by itself: `rule risk 'waits>5m: limit+20%, for=10m'`."""
    adjustment = adjustment_of(name, text, field="RULE")
    return Step(
        adjust_quota=simulation_pb2.AdjustQuotaStep(agent_type=agent_type, adjustment=adjustment)
    )


@_verb("queue")
def queue(options: QueueOptions) -> Step:
    """The queue is served otherwise; what is left out stays."""
    return Step(set_queue=options.request())


@_verb("advance")
def advance(length: Annotated[str, typer.Argument(metavar="DURATION")]) -> Step:
    """Time passes."""
    return Step(advance_ms=arguments.duration(length, field="length"))


VERBS: Final = tuple(str(command.name) for command in _app.registered_commands)
"""Every step there is."""
