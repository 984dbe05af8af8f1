"""`raftalloc explain`: explain past, pending and hypothetical scheduling decisions."""

from __future__ import annotations

from typing import Annotated

import typer

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.cli.at_option import Moment
from raftalloc.cli.connection import Connection, connected
from raftalloc.cli.request_options import RequestOptions, request_of
from raftalloc.core.model.quantities import text_of
from raftalloc.core.model.rejections import BUDGET_EXCEEDED
from raftalloc.errors import InvalidRequest

_VERDICTS = {
    allocator_pb2.ExplainResponse.VERDICT_FITS_NOW: "the request fits now",
    allocator_pb2.ExplainResponse.VERDICT_MUST_WAIT: "the request must wait",
    allocator_pb2.ExplainResponse.VERDICT_NEVER_FITS: "the request can never fit",
}


@connected
def explain(
    connection: Connection,
    options: RequestOptions,
    moment: Moment,
    what: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ID | KIND=AMOUNT",
            help="A request or allocation ID, or the resources of a hypothetical request.",
        ),
    ] = None,
    event: Annotated[
        str,
        typer.Option(
            metavar="INDEX[/N]",
            help="Explain this log event instead of an ID, such as 4711/2 or 4711.",
        ),
    ] = "",
) -> None:
    """Explain why a request is pending, was granted or was rejected.

    Pass resources instead of an ID to test a request without submitting it. Use
    --index or --time to query a past state. Exits with 0 if the request fits or
    was granted, otherwise 1.
    """
    words = what or []
    if event:
        if words:
            raise InvalidRequest(
                "event", "cannot be combined with an ID or resources", "pass only one of them"
            )
        question = _of_event(event)
    elif len(words) == 1 and words[0].isdecimal():
        question = allocator_pb2.ExplainRequest(request_id=int(words[0]))
    else:
        question = allocator_pb2.ExplainRequest(request=request_of(words, options))
    question.at_index, question.at_time_ms = moment.resolved(connection)
    answer = connection.ask(lambda client: client.allocator.explain(question))
    connection.show(answer, lambda: _draw(answer))
    if answer.verdict != allocator_pb2.ExplainResponse.VERDICT_FITS_NOW:
        raise typer.Exit(int(output.Exit.NO))


def _of_event(text: str) -> allocator_pb2.ExplainRequest:
    """Parse `4711/2` or `4711.2` as event 2 of log index 4711."""
    index, _, sequence = text.replace(".", "/").partition("/")
    if not index.isdecimal() or not (sequence or "0").isdecimal() or not int(index):
        remedy = "use INDEX/N as shown by `raftalloc events read`, e.g. 4711/2"
        raise InvalidRequest("event", f"{text!r} is not a valid event position", remedy)
    return allocator_pb2.ExplainRequest(event_index=int(index), event_sequence=int(sequence or "0"))


def _draw(answer: allocator_pb2.ExplainResponse) -> None:
    if answer.HasField("decision"):
        _draw_decision(answer)
    else:
        verdict = _VERDICTS.get(answer.verdict, "no verdict")
        if answer.HasField("never"):
            verdict = f"{verdict}: {answer.never.message}"
        output.say(verdict, note=f"as of index {answer.index}")
        if answer.chosen_node_id:
            output.say(
                f"it would be placed on {answer.chosen_node_id}{_alternative(answer.alternative)}"
            )
    for burst in answer.bursts:
        until = output.moment(burst.until_ms)
        output.say(
            f"it bursts above the limits of quota {burst.quota}, until {until} at the latest"
        )
    for rule in answer.rules:
        output.say(f"rule {rule.name} of quota {rule.quota} {_rule(rule)}")
    if answer.position:
        output.say(f"queue position: {answer.position}")
    if len(answer.levels) > 1:
        shares = ", ".join(
            f"{each.quota} {each.share_millionths / 10_000:.1f}%" for each in answer.levels
        )
        output.say(f"shares that rank it within its priority class: {shares}")
    if answer.HasField("estimate"):
        _draw_estimate(answer.estimate)
    fell = ", ".join(f"{count} by {name}" for name, count in answer.filtered.items() if count)
    nodes = f"{answer.feasible_count} of {answer.nodes_count} nodes are feasible"
    output.say(f"{nodes}; filtered out: {fell}" if fell else nodes)
    draw_blockers(answer)
    for number, blocking in enumerate(answer.sets, 1):
        words = " and ".join(blocker.message for blocker in blocking.blockers)
        which = _alternative(blocking.blockers[0].alternative)
        output.say(f"blocker set {number}{which}: {words}", note="blocks the request on its own")
    if answer.changes:
        changes = ", and ".join(change.message for change in answer.changes)
        which = _alternative(answer.changes[0].alternative)
        output.say(f"smallest change that would let it start{which}: {changes}")


def _rule(rule: allocator_pb2.QuotaRule) -> str:
    """Describe whether an adjustment rule is active and when it next fires."""
    until = f" until {output.moment(rule.until_ms)}" if rule.until_ms else ""
    now = [f"is active{until}"] if rule.steps else []
    due = [f"fires at {output.moment(rule.due_ms)} if nothing changes"] if rule.due_ms else []
    return ", and ".join(now + due)


def _draw_decision(answer: allocator_pb2.ExplainResponse) -> None:
    """Print a past decision and its inputs."""
    decided = answer.decision
    where = f" on {decided.node_id}" if decided.node_id else ""
    waited = f" after {output.span(decided.waited_ms)}" if decided.waited_ms else ""
    name = f"{decided.event} {decided.subject or ''}".strip()
    if decided.preemptor_id:
        name = f"{name}{where}, to make room for request {decided.preemptor_id}"
        if decided.quota:
            name += f", because quota {decided.quota} exceeded its nominal quota"
        where = ""
    elif decided.quota:
        is_spent = any(each.code == BUDGET_EXCEEDED for each in answer.blockers)
        does = "exhausted a budget" if is_spent else "exceeded its limits"
        name, where = f"{name}{where}, because quota {decided.quota} {does}", ""
    output.say(
        f"{name}: {output.amounts(decided.resources)} for {decided.agent_id}{where}{waited}",
        note=f"index {decided.index}, {output.moment(decided.at_ms)}; state at the time of the decision:",
    )
    if decided.runner_up_node_id:
        output.say(f"runner-up to {decided.node_id}: {decided.runner_up_node_id}")
    if decided.HasField("chosen"):
        _draw_candidates(decided)
    if decided.HasField("estimate"):
        _draw_error(decided)


def _draw_candidates(decided: allocator_pb2.Decision) -> None:
    """Compare the chosen node and the runner-up. Lowest cost wins, then earliest registration."""
    rows = [
        (
            each.node_id,
            str(each.cost),
            str(each.rules_broken),
            output.shares(each.load),
            output.shares(each.measured) or "-",
        )
        for each in (decided.chosen, decided.runner_up)
        if each.node_id
    ]
    columns = ("NODE", f"COST BY {decided.policy}#", "RULES BROKEN#", "LOAD AFTER", "MEASURED")
    output.console().print(output.table("", columns, rows))


def _alternative(number: int) -> str:
    """Return a suffix naming the alternative, or an empty string for the primary demand."""
    return f", as alternative {number}" if number else ""


def _draw_estimate(estimate: types_pb2.StartEstimate) -> None:
    """Print the estimated start time and its assumptions."""
    if not estimate.start_ms:
        output.say(f"start time unknown: {estimate.message}")
        return
    output.say(f"estimated start: {output.moment(estimate.start_ms)}", note=_supposed(estimate))


def _supposed(estimate: types_pb2.StartEstimate) -> str:
    return f"as of index {estimate.index}, assuming " + "; ".join(estimate.assumptions)


def _draw_error(decided: allocator_pb2.Decision) -> None:
    """Compare the actual start time with the estimate made when the request was queued."""
    estimate, error_ms = decided.estimate, decided.estimate_error_ms
    if not estimate.start_ms:
        output.say(f"start time was unknown when queued: {estimate.message}")
        return
    way = "later" if error_ms > 0 else "earlier"
    off = f"{output.span(abs(error_ms))} {way} than" if error_ms else "as"
    output.say(
        f"it started {off} estimated when it was queued",
        note=f"{output.moment(estimate.start_ms)}, {_supposed(estimate)}",
    )


def draw_blockers(answer: allocator_pb2.ExplainResponse) -> None:
    """Print a table of blockers, if there are any."""
    if answer.blockers:
        rows = [
            (
                blocker.code,
                blocker.subject or "-",
                blocker.kind or "-",
                _amount(blocker.kind, blocker.asked),
                _amount(blocker.kind, blocker.available),
                blocker.message,
            )
            for blocker in answer.blockers
        ]
        columns = ("BLOCKER", "SUBJECT", "KIND", "REQUESTED#", "AVAILABLE#", "")
        output.console().print(output.table("", columns, rows))


def _amount(kind: str, amount: int) -> str:
    return text_of(kind, amount) if kind else str(amount)
