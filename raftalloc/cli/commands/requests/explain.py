"""`raftalloc explain`: explain past, pending and hypothetical scheduling decisions."""

from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.at_option import AtOptions
from raftalloc.cli.commands.requests.tables import describe_imposed_end
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.default_agent import use_own_agent
from raftalloc.cli.request_options import RequestOptions, build_request
from raftalloc.core.model.rejections import BUDGET_EXCEEDED, SCHEDULING_PAUSED
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.client.client import Client

RANGE_NOT_READY = "not ready yet; try again shortly"
RANGE_BASIS = "about 3 starts in 4 fall in the range, judging by recent work"
_RIVALS = ("AHEAD", "OVERTAKING")
_WAIT_OUTCOMES = {
    "GRANTED": "was granted",
    "DEADLINE": "never ran: it timed out",
    "CANCELLED": "never ran: it was cancelled",
    "LEASE_EXPIRED": "never ran: its caller stopped renewing it",
}
_VERDICTS = {
    allocator_pb2.ExplainResponse.VERDICT_FITS_NOW: "the request fits now",
    allocator_pb2.ExplainResponse.VERDICT_MUST_WAIT: "the request must wait",
    allocator_pb2.ExplainResponse.VERDICT_NEVER_FITS: "the request can never fit",
}


@cluster_command
def explain(
    connection: Connection,
    options: RequestOptions,
    moment: AtOptions,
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
    --index or --time to query a past state. Exits with 0 if all members fit or
    the request was granted, otherwise 1.

    Examples:
      # Why does request 6 wait, or why was it placed where it is?
      raftalloc explain 6
      # Would this agent get two A100s now?
      raftalloc explain gpu=2 --gpu-model A100 --agent research_01
    """
    words = what or []
    if event:
        if words:
            raise InvalidRequest(
                "event", "cannot be combined with an ID or resources", "pass only one of them"
            )
        request = _parse_event(event)
    elif len(words) == 1 and words[0].isdecimal():
        request = allocator_pb2.ExplainRequest(request_id=arguments.parse_id(words[0], field="ID"))
    else:
        request = allocator_pb2.ExplainRequest(request=build_request(words, options))
    request.at_index, request.at_time_ms = moment.resolve(connection)
    show_explanation(connection, request)


_EARLY_ENDS = ("DRAINED", "RESERVATION_ENDED", "GPUS_IDLE", "TERMINATED")


def show_explanation(connection: Connection, request: allocator_pb2.ExplainRequest) -> None:
    """Fetch and print an explanation, then exit with 1 unless the request fits."""

    async def call(client: Client) -> allocator_pb2.ExplainResponse:
        await use_own_agent(connection, client, request.request)
        return await client.allocator.explain(request)

    response = connection.call(call)
    connection.show(response, lambda: _print_explanation(response))
    if response.verdict != allocator_pb2.ExplainResponse.VERDICT_FITS_NOW:
        raise typer.Exit(int(output.Exit.FAILURE))


def _parse_event(text: str) -> allocator_pb2.ExplainRequest:
    """Parse `4711/2` or `4711.2` as event 2 of log index 4711."""
    index, _, sequence = text.replace(".", "/").partition("/")
    if not index.isdecimal() or not (sequence or "0").isdecimal() or not index.strip("0"):
        remedy = "use INDEX/N as shown by `raftalloc events read`, e.g. 4711/2"
        raise InvalidRequest("event", f"{text!r} is not a valid event position", remedy)
    return allocator_pb2.ExplainRequest(
        event_index=arguments.parse_id(index, field="event"),
        event_sequence=arguments.parse_id(sequence or "0", field="event", maximum=(1 << 31) - 1),
    )


def _print_explanation(response: allocator_pb2.ExplainResponse) -> None:
    if response.decision.HasField("wait"):
        _print_wait(response.decision.wait)
    _print_shortages(response)
    if response.HasField("decision"):
        _print_decision(response)
    else:
        verdict = _VERDICTS.get(response.verdict, "no verdict")
        if response.HasField("never"):
            verdict = f"{verdict}: {response.never.message}"
        if _starts_in_part(response):
            verdict = (
                f"{response.starting_count:,} of {response.members_count:,} members would start now"
            )
        output.print_wrapped(verdict, note=f"as of index {response.index}")
        if response.chosen_node_id:
            subject = "the first member" if response.members_count else "it"
            output.print_wrapped(
                f"{subject} would be placed on {response.chosen_node_id}{_alternative_suffix(response.alternative)}"
            )
    if response.reservation_id:
        verb = "draws" if response.HasField("decision") else "would draw"
        output.print_wrapped(f"it {verb} from reservation {response.reservation_id}")
    if response.imposed_end_ms:
        output.print_wrapped(f"it {describe_imposed_end(response.imposed_end_ms)}")
    for burst in response.bursts:
        until = output.format_brief_time(burst.until_ms)
        output.print_wrapped(
            f"it bursts above the limits of quota {burst.quota}, until {until} at the latest"
        )
    for rule in response.rules:
        output.print_wrapped(f"rule {rule.name} of quota {rule.quota} {_describe_rule(rule)}")
    if response.position:
        output.print_wrapped(f"queue position: {response.position}")
    _print_shares(response)
    filtered = ", ".join(f"{count} by {name}" for name, count in response.filtered.items() if count)
    nodes = f"{response.feasible_count} of {response.nodes_count} nodes are feasible"
    is_paused = any(blocker.code == SCHEDULING_PAUSED for blocker in response.blockers)
    has_searched = not (is_paused or _has_lost_its_place(response.decision))
    # A request that needs no node has neither feasible nor filtered nodes.
    if has_searched and (filtered or (response.feasible_count and not response.blockers)):
        output.print_wrapped(f"{nodes}; filtered out: {filtered}" if filtered else nodes)
    if not (_verdict_says_all(response) or _early_end_cause(response)):
        _print_causes(response)
    if response.possible_deadlock and not response.deadlock_unlikely:
        output.print_wrapped(response.possible_deadlock)
    _print_advice(response)
    if response.HasField("estimate"):
        _print_estimate(response.estimate)


def _starts_in_part(response: allocator_pb2.ExplainResponse) -> bool:
    return 0 < response.starting_count < response.members_count


def _print_advice(response: allocator_pb2.ExplainResponse) -> None:
    """Print the smallest change, and then its rivals as a caveat."""
    if changes := [each.message for each in response.changes if each.what not in _RIVALS]:
        suffix = _alternative_suffix(response.changes[0].alternative)
        verb = "would have let" if response.decision.HasField("wait") else "would let"
        text = ", and ".join(changes)
        subject = "its first member" if response.members_count else "it"
        subject = "all members" if _starts_in_part(response) else subject
        output.print_wrapped(f"smallest change that {verb} {subject} start{suffix}: {text}")
    if rivals := [each.message for each in response.changes if each.what in _RIVALS]:
        output.print_wrapped(f"caveat: {'; '.join(rivals)}")


def _print_shares(response: allocator_pb2.ExplainResponse) -> None:
    levels = response.shortage_levels or response.levels
    if levels and (response.shortage_levels or len(levels) > 1 or response.position > 1):
        shares = ", ".join(f"{each.quota} {each.share_millionths / 10_000:.1f}%" for each in levels)
        subject = response.shortage_share_of or "the fleet"
        output.print_wrapped(f"ranked within its priority by share of {subject}: {shares}")


def _print_wait(wait: allocator_pb2.PastWait) -> None:
    """Print how a wait ended, its first cause, and the command that shows more."""
    waited = output.format_duration(wait.ended_ms - wait.queued_ms)
    if wait.withdrawn_count:
        rest = f"{wait.withdrawn_count} of its members {_describe_outcome(wait.withdrawn_reason)}"
        output.print_wrapped(f"request {wait.request_id} was granted in part, and {rest}")
    else:
        outcome = _describe_outcome(wait.outcome)
        output.print_wrapped(f"request {wait.request_id} {outcome} after waiting {waited}")
    if wait.cause:
        lead_in = "; at that time:" if wait.shortages else ""
        output.print_wrapped(f"it first waited for {wait.cause}{lead_in}")
    _print_shortages(wait)
    if wait.ended_ms > wait.queued_ms:
        command = f"raftalloc explain {wait.request_id} --time {output.csv_time(wait.queued_ms)}"
        output.print_line(f"for more, run `{command}`")
    output.print_line("")


def _describe_outcome(outcome: str) -> str:
    return _WAIT_OUTCOMES.get(outcome, f"never ran: it was withdrawn ({outcome})")


def _print_shortages(response: allocator_pb2.ExplainResponse | allocator_pb2.PastWait) -> None:
    """Print each shortage with its holders."""
    for shortage in response.shortages:
        output.print_wrapped(shortage.message)
        for holder in shortage.holders.agents:
            count = holder.allocations_count
            which = f"{count:,} allocations, oldest" if count > 1 else "allocation"
            since = output.format_second(holder.granted_ms)
            output.print_wrapped(
                f"  {holder.agent_id} holds {_format_amount(shortage.kind, holder.amount)}",
                note=f"{which} {holder.allocation_id}, since {since}",
            )


def _print_causes(response: allocator_pb2.ExplainResponse) -> None:
    """Print each blocker once. Blocker sets are shown only if they add something."""
    print_blockers(response)
    printed = [[(each.code, each.kind, each.alternative)] for each in response.blockers]
    sets = (
        [(each.code, each.kind, each.alternative) for each in found.blockers]
        for found in response.sets
    )
    if any(each not in printed for each in sets):
        _print_blocker_sets(response)


def _print_blocker_sets(response: allocator_pb2.ExplainResponse) -> None:
    for number, blocker_set in enumerate(response.sets, 1):
        words = " and ".join(dict.fromkeys(blocker.message for blocker in blocker_set.blockers))
        suffix = _alternative_suffix(blocker_set.blockers[0].alternative)
        output.print_wrapped(
            f"blocker set {number}{suffix}: {words}", note="blocks the request on its own"
        )


def _verdict_says_all(response: allocator_pb2.ExplainResponse) -> bool:
    """Return whether the blockers would only repeat the one shortage that the verdict names."""
    in_sets = (each for blocker_set in response.sets for each in blocker_set.blockers)
    kinds = {each.kind for each in (*response.blockers, *in_sets)}
    return len(response.blockers) == 1 and [response.never.field] == [
        f"resources.{kind}" for kind in kinds
    ]


def _early_end_cause(response: allocator_pb2.ExplainResponse) -> str:
    """Return why a victim lost its node or reservation, or an empty string."""
    blockers = response.blockers if _has_lost_its_place(response.decision) else ()
    return next((each.message for each in blockers if each.code in _EARLY_ENDS), "")


def _has_lost_its_place(decision: allocator_pb2.Decision) -> bool:
    return decision.event == "Preempting" and not (decision.preemptor_id or decision.quota)


def _describe_rule(rule: allocator_pb2.QuotaRule) -> str:
    """Describe whether an adjustment rule is active and when it next fires."""
    until = f" until {output.format_brief_time(rule.until_ms)}" if rule.until_ms else ""
    now = [f"is active{until}"] if rule.steps else []
    due = (
        [f"fires at {output.format_brief_time(rule.due_ms)} if nothing changes"]
        if rule.due_ms
        else []
    )
    return ", and ".join(now + due)


def _print_decision(response: allocator_pb2.ExplainResponse) -> None:
    """Print a past decision and its inputs."""
    decision = response.decision
    where = f" on {decision.node_id}" if decision.node_id else ""
    waited = f" after {output.format_duration(decision.waited_ms)}" if decision.waited_ms else ""
    name = f"{decision.event} {decision.subject or ''}".strip()
    if decision.preemptor_id:
        preemptor = "reservation" if decision.reservation_id else "request"
        name = f"{name}{where}, to make room for {preemptor} {decision.preemptor_id}"
        if decision.quota:
            name += f", because quota {decision.quota} exceeded its nominal quota"
        where = ""
    elif decision.quota:
        is_spent = any(each.code == BUDGET_EXCEEDED for each in response.blockers)
        cause = "exhausted a budget" if is_spent else "exceeded its limits"
        name = f"{name}{where}, because quota {decision.quota} {cause}"
        where = ""
    elif _has_lost_its_place(decision):
        name = f"{name}{where}, because {_early_end_cause(response) or 'of a pool move'}"
        where = ""
    output.print_wrapped(
        f"{name}: {output.format_amounts(decision.resources)} for {decision.agent_id}{where}{waited}",
        note=f"index {decision.index}, {output.format_brief_time(decision.at_ms)}; state at the time of the decision:",
    )
    if decision.runner_up_node_id:
        output.print_wrapped(f"runner-up to {decision.node_id}: {decision.runner_up_node_id}")
    if decision.HasField("chosen"):
        _print_candidates(decision)
    if decision.HasField("estimate"):
        _print_estimate_error(decision)


def _print_candidates(decision: allocator_pb2.Decision) -> None:
    """Compare the chosen node and the runner-up. Lowest cost wins, then earliest registration."""
    rows = [
        (
            each.node_id,
            str(each.cost),
            str(each.rules_broken),
            output.format_shares(each.load),
            output.format_shares(each.measured) or "-",
        )
        for each in (decision.chosen, decision.runner_up)
        if each.node_id
    ]
    columns = ("NODE", f"COST BY {decision.policy}#", "RULES BROKEN#", "LOAD AFTER", "MEASURED")
    output.print_table(output.table("", columns, rows, ("MEASURED",)))


def _alternative_suffix(number: int) -> str:
    """Return a suffix naming the alternative, or an empty string for the primary demand."""
    return f", as alternative {number}" if number else ""


def format_range(likely: types_pb2.StartRange) -> str:
    """Format a range of start times, without repeating its date."""
    earliest = output.format_second(likely.earliest_ms)
    if not likely.latest_ms:
        return f"{earliest} or later"
    latest = output.format_second(likely.latest_ms)
    date = earliest.partition(" ")[0]
    return earliest if latest == earliest else f"{earliest} to {latest.removeprefix(date).lstrip()}"


def _print_estimate(estimate: types_pb2.StartEstimate) -> None:
    """Print the likely range, and the start that follows from the declared durations."""
    likely = estimate.likely
    if likely.median_ms:
        output.print_wrapped(
            f"likely start: {format_range(likely)}, median {output.format_second(likely.median_ms)}",
            note=RANGE_BASIS,
        )
    elif not estimate.start_ms:
        if estimate.unknown != "NOT_READY":
            output.print_wrapped(f"start time unknown: {estimate.message or likely.message}")
    elif likely.unknown == "NOT_READY":
        output.print_wrapped(f"likely start: {RANGE_NOT_READY}")
    if not estimate.start_ms:
        return
    output.print_wrapped(
        f"estimated start: {output.format_brief_time(estimate.start_ms)}",
        note=_format_assumptions(estimate),
    )


def _format_assumptions(estimate: types_pb2.StartEstimate) -> str:
    return f"as of index {estimate.index}, assuming " + "; ".join(estimate.assumptions)


def _print_estimate_error(decision: allocator_pb2.Decision) -> None:
    """Compare the actual start time with the estimate made when the request was queued."""
    estimate = decision.estimate
    error_ms = decision.estimate_error_ms
    if not estimate.start_ms:
        output.print_wrapped(f"start time was unknown when queued: {estimate.message}")
        return
    direction = "later" if error_ms > 0 else "earlier"
    difference = f"{output.format_duration(abs(error_ms))} {direction} than" if error_ms else "as"
    output.print_wrapped(
        f"it started {difference} estimated when it was queued",
        note=f"{output.format_brief_time(estimate.start_ms)}, {_format_assumptions(estimate)}",
    )


def print_blockers(response: allocator_pb2.ExplainResponse) -> None:
    """Print each cause once, with its codes. A full GPU is both NO_CAPACITY and NO_DEVICE."""
    codes_by_cause: dict[str, list[str]] = {}
    for blocker in response.blockers:
        cause = f"cause{_alternative_suffix(blocker.alternative)}: {_describe_blocker(blocker)}"
        codes_by_cause.setdefault(cause, []).append(blocker.code)
    for cause, codes in codes_by_cause.items():
        output.print_wrapped(cause, note=", ".join(dict.fromkeys(codes)))


def _describe_blocker(blocker: allocator_pb2.Blocker) -> str:
    """Return a blocker's message. One that begins with a quota's name says that it is a quota."""
    if not blocker.message:
        asked, available = (
            _format_amount(blocker.kind, n) for n in (blocker.asked, blocker.available)
        )
        return f"{blocker.kind or blocker.subject}: {asked} requested, {available} available"
    is_quota = blocker.rule and blocker.code.endswith("_EXCEEDED")
    if is_quota and blocker.message.startswith(f"{blocker.subject}:"):
        return f"quota {blocker.message}"
    return blocker.message


def _format_amount(kind: str, amount: int) -> str:
    return output.format_rounded(kind, amount) if kind else str(amount)
