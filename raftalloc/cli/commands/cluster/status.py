"""`raftalloc status`: replica and cluster health."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.cluster.full_disk import find_full_disks
from raftalloc.cli.commands.cluster.membership_advice import find_membership_warnings, find_unadded
from raftalloc.cli.commands.cluster.status_problems import find_problems, find_warnings
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.output import Exit
from raftalloc.cli.replicas.quorum import find_leader, member_ids
from raftalloc.client.rpc.channels import Untrusted, WrongName
from raftalloc.core.model.cluster.restores import BLIND_JUMP
from raftalloc.errors import (
    Forbidden,
    OutcomeUnknown,
    RaftallocError,
    Unauthenticated,
    Unavailable,
)
from raftalloc.security.expiry import describe_expiry, system_time_s

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.cli.table import Table
    from raftalloc.client.client import Client

STATUS_TIMEOUT_SECONDS = 5.0
"""A replica that does not respond within this time is reported as down."""
DIGEST_TIMEOUT_SECONDS = 30.0
DIGEST_LEADS_MS = (300, 1000, 1500)
"""How far ahead each attempt schedules a common digest, so that the request arrives in time."""

Statuses = dict[str, admin_pb2.StatusResponse | RaftallocError]
"""The status response or error from each endpoint."""


@dataclass(frozen=True, slots=True)
class Health:
    """Cluster health, derived from the replica statuses.

    Attributes:
        leader: ID of the leader, or empty.
        up: Number of members that responded.
        voting: Number of those that count towards a quorum and follow the leader.
        total: Number of members.
        learners: Sorted IDs of the non-voting members.
        diverged: Whether replicas have different digests at the same index.
        violation: The first invariant violation reported, or empty.
        paused_index: The log index at which recovery mode began, or 0.
    """

    leader: str
    up: int
    voting: int
    total: int
    learners: tuple[str, ...]
    diverged: bool
    violation: str
    paused_index: int = 0

    @property
    def is_degraded(self) -> bool:
        """Whether the cluster tolerates fewer failures than its size allows."""
        return self.voting < self.total

    @property
    def exit_code(self) -> Exit:
        """The exit code. Down replicas are not a failure while there is a leader."""
        if not self.leader:
            return Exit.UNAVAILABLE
        return Exit.FAILURE if self.diverged or self.violation else Exit.OK


@cluster_command
def status(
    connection: Connection,
    digest: Annotated[
        bool,
        typer.Option(
            "--digest",
            help="Also compare state digests across replicas and check resource accounting.",
        ),
    ] = False,
    strict: Annotated[
        bool,
        typer.Option(
            "--strict",
            help="Also exit with 1 in recovery mode, for a problem with a clock, a store, disk space, "
            "table space or history, or unless every member is up, voting, caught up and able to serve calls.",
        ),
    ] = False,
) -> None:
    """Show the health of the cluster and each replica.

    Exits with 0 if there is a leader, 3 if not, and 1 if replicas have diverged
    or --digest finds an invariant violation. Removed replicas that are still
    running are listed but not counted.
    """
    statuses = connection.call(lambda client: fetch_statuses(client, with_digest=digest))
    source = connection.source
    summary = assess_health(statuses)
    problems = list(find_problems(_successful_responses(statuses)))
    silent = [endpoint for endpoint, each in statuses.items() if isinstance(each, RaftallocError)]
    problems += find_full_disks(silent)
    warnings = list(find_warnings(_successful_responses(statuses)))
    membership = list(find_membership_warnings(_successful_responses(statuses)))
    if connection.as_json:
        output.show_json(
            {
                "leader": summary.leader,
                "replicas_up": summary.up,
                "replicas_total": summary.total,
                "degraded": summary.is_degraded,
                "learners": summary.learners,
                "paused_index": summary.paused_index,
                "digests_differ": summary.diverged,
                "problems": [each.text for each in problems],
                "warnings": [warning.text for warning in warnings + membership],
                "history_from_ms": _history_from_ms(_successful_responses(statuses)),
                "connection": {"source": source.kind, "path": source.path},
                "replicas": {
                    endpoint: {"error": output.error_record(response)}
                    if isinstance(response, RaftallocError)
                    else output.message_to_json(response)
                    for endpoint, response in statuses.items()
                },
            }
        )
    else:
        _print_status(statuses, summary)
        output.print_line(f"connection: {source}")
        if not summary.leader and (remedy := connection.outage_remedy()):
            output.print_line(remedy, error=True)
        for problem in problems + warnings:
            output.print_line(f"warning: {problem.text}", note=problem.remedy, error=True)
    if summary.exit_code is not Exit.OK:
        raise typer.Exit(int(summary.exit_code))
    if strict and (
        summary.is_degraded
        or summary.paused_index
        or problems
        or any(map(_cannot_serve, _successful_responses(statuses)))
    ):
        raise typer.Exit(int(Exit.FAILURE))


def _cannot_serve(response: admin_pb2.StatusResponse) -> bool:
    """Return whether a member cannot forward calls or accept connections, although it may vote."""
    expires_ms = min(response.certificate_expires_ms, response.ca_expires_ms)
    has_expired = 0 < expires_ms <= system_time_s() * 1000
    return not response.removed and (has_expired or bool(response.forwarding_problem))


async def fetch_statuses(client: Client, *, with_digest: bool = False) -> Statuses:
    """Query all endpoints concurrently, then any other replicas they report."""
    known = list(client.endpoints)
    statuses = await _query_endpoints(client, known, with_digest=with_digest)
    responses = _successful_responses(statuses)
    responded = {response.replica_id for response in responses}
    reported = {
        replica.address
        for response in responses
        for replica in response.replicas
        if replica.replica_id not in responded
    }
    discovered = sorted(reported - set(known))
    if discovered:
        statuses |= await _query_endpoints(client, discovered, with_digest=with_digest)
    return await _align_digests(client, statuses)


async def _align_digests(client: Client, statuses: Statuses) -> Statuses:
    """If writes came between the replicas' digests, have them all digest one upcoming entry."""
    for lead_ms in DIGEST_LEADS_MS:
        indices = _digest_indices(statuses)
        if len(set(indices.values())) <= 1:
            break
        current = _successful_responses(
            await _query_endpoints(client, list(indices), with_digest=False)
        )
        at_ms = max((each.clock_ms for each in current), default=0) + lead_ms
        aligned = await _query_endpoints(client, list(indices), with_digest=True, at_ms=at_ms)
        if len(_successful_responses(aligned)) < len(aligned):
            break  # Keep the earlier answer of a replica that has failed since.
        statuses = statuses | aligned
    return statuses


def _digest_indices(statuses: Statuses) -> dict[str, int]:
    """Return the digest index of each endpoint that follows the log and reported a digest."""
    return {
        endpoint: each.digest_index
        for endpoint, each in statuses.items()
        if not isinstance(each, RaftallocError)
        and each.content_digest
        and not (each.removed or each.without_seat or each.divergence)
    }


async def _query_endpoints(
    client: Client, endpoints: list[str], *, with_digest: bool, at_ms: int = 0
) -> Statuses:
    timeout = DIGEST_TIMEOUT_SECONDS if with_digest else STATUS_TIMEOUT_SECONDS

    async def query(endpoint: str) -> admin_pb2.StatusResponse | RaftallocError:
        request = admin_pb2.StatusRequest(with_digest=with_digest, digest_at_ms=at_ms)
        try:
            return await client.admin.status(request, endpoint=endpoint, timeout=timeout)
        except RaftallocError as error:
            return error

    responses = await asyncio.gather(*(query(endpoint) for endpoint in endpoints))
    return dict(zip(endpoints, responses, strict=True))


def _successful_responses(
    statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError],
) -> list[admin_pb2.StatusResponse]:
    return [each for each in statuses.values() if not isinstance(each, RaftallocError)]


def _latest_status(
    responses: Sequence[admin_pb2.StatusResponse],
) -> admin_pb2.StatusResponse | None:
    """Return the newest status, preferring members: a removed replica's view is stale."""
    return max(responses, key=lambda each: (not each.removed, each.applied_index), default=None)


def _history_from_ms(responses: Sequence[admin_pb2.StatusResponse]) -> int:
    """Return the time from which every member can rebuild past states, or 0 if none reports it."""
    members = (response for response in responses if not response.removed)
    return max((response.history_from_ms for response in members), default=0)


def _learners(latest: admin_pb2.StatusResponse | None) -> tuple[str, ...]:
    replicas = () if latest is None else latest.replicas
    return tuple(sorted(each.replica_id for each in replicas if each.learner))


def assess_health(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> Health:
    """Summarize the replica statuses."""
    responses = _successful_responses(statuses)
    latest = _latest_status(responses)
    members = member_ids(latest) if latest is not None and latest.replicas else set()
    up = {each.replica_id for each in responses if not each.removed} & members
    digests: dict[int, set[tuple[str, str]]] = {}
    for response in responses:
        if response.content_digest:
            digest = (response.chain_digest, response.content_digest)
            digests.setdefault(response.digest_index, set()).add(digest)
    violations = [each.invariants for each in responses if each.invariants not in ("", "ok")]
    leader = find_leader(statuses)
    voting = {
        each.replica_id
        for each in responses
        if leader and each.leader_id == leader and not (each.without_seat or each.divergence)
    } - set(_learners(latest))
    return Health(
        leader=leader,
        voting=len(voting & up if members else voting),
        up=len(up) if members else len(responses),
        total=len(members) or len(statuses),
        learners=_learners(latest),
        diverged=any(len(each) > 1 for each in digests.values())
        or any(each.divergence or each.differing for each in responses),
        violation=violations[0] if violations else "",
        paused_index=latest.paused_index if latest else 0,
    )


def replicas_table(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> Table:
    """Build a table with one row per replica."""
    responses = _successful_responses(statuses)
    learners = _learners(_latest_status(responses))
    # An impaired replica does not know how far the others have got.
    commit_index = max((each.commit_index for each in responses), default=0)
    rows = [
        (
            endpoint,
            "-",
            "up" if _is_up(response) else "down",
            "",
            "",
            "",
            "",
            "",
            _describe_error(response),
        )
        if isinstance(response, RaftallocError)
        else (
            endpoint,
            response.replica_id,
            _format_role(response, learners),
            str(response.term),
            str(response.applied_index),
            "-" if response.removed else str(commit_index - response.applied_index),
            str(response.snapshot_index or "-"),
            output.format_duration(response.uptime_ms),
            _status_note(response),
        )
        for endpoint, response in statuses.items()
    ]
    columns = (
        "ENDPOINT",
        "REPLICA",
        "ROLE",
        "TERM#",
        "APPLIED#",
        "BEHIND#",
        "SNAPSHOT#",
        "UP#",
        "",
    )
    return output.table("", columns, rows, ("UP", "APPLIED", "TERM", "SNAPSHOT"))


def _format_role(response: admin_pb2.StatusResponse, learners: Sequence[str]) -> str:
    if response.removed:
        return "removed"
    return f"{response.role}, non-voter" if response.replica_id in learners else response.role


def _status_note(response: admin_pb2.StatusResponse) -> str:
    if response.divergence:
        return "DIVERGED"
    if response.removed:
        return "stop it"
    if response.without_seat:
        return "NOT A MEMBER"
    if response.blocked_index:
        return f"needs a majority to mark entry {response.blocked_index}"
    if not response.leader_id:
        return "no leader"
    return "" if response.leader_id == response.replica_id else f"follows {response.leader_id}"


def _is_up(error: RaftallocError) -> bool:
    """Return whether the error shows a running server, as TLS and authorization errors do."""
    return isinstance(error, (Untrusted, WrongName, Unauthenticated, Forbidden))


def _describe_error(error: RaftallocError) -> str:
    """Shorten gRPC's verbose connection errors, but keep actionable TLS details."""
    text = str(error)
    if _is_up(error):
        refuses = not isinstance(error, Unavailable) or "closed the connection" in text
        return f"but {'refuses this client: ' if refuses else ''}{text.partition(': ')[2] or text}"
    if "TLS" in text or ".pem" in text or "certificate" in text:
        return text.partition(": ")[2] or text
    return "not responding" if isinstance(error, Unavailable | OutcomeUnknown) else text


def _print_rules_notice(current: int, responses: Sequence[admin_pb2.StatusResponse]) -> None:
    # A new cluster switches in its first entry, which also starts its clock.
    members = [each for each in responses if each.clock_ms and not each.removed]
    awaited = {
        name for each in members if each.rules_version == current for name in each.rules_awaited
    }
    if awaited:
        output.print_line(
            f"the cluster stays on rules version {current} until {', '.join(sorted(awaited))} can use newer ones",
            note="upgrade and start every replica, without RAFTALLOC_UPGRADE_RULES=hold",
            error=True,
        )


def _print_default_role_warning(response: admin_pb2.StatusResponse) -> None:
    if response.default_role == "legacy":
        output.print_line(
            "warning: every certificate without a binding has the role legacy, "
            "which can change nodes, quotas and replicas",
            note="give out roles with `raftalloc auth bind`, then run `raftalloc auth default-role none`",
            error=True,
        )


def certificate_warnings(responses: Sequence[admin_pb2.StatusResponse], now_s: int) -> list[str]:
    """Describe certificates that expire soon and rejected TLS files, once for all replicas."""
    replicas: dict[str, list[str]] = {}
    for response in responses:
        warnings = [
            f"the {name} certificate {text}; renew it"
            for name, expires_ms in (
                ("replica", response.certificate_expires_ms),
                ("CA", response.ca_expires_ms),
            )
            if expires_ms and (text := describe_expiry(expires_ms // 1000, now_s))
        ]
        if response.certificate_problem:
            warnings.append(
                f"still using the previous certificates: {response.certificate_problem}"
            )
        for warning in warnings:
            replicas.setdefault(warning, []).append(response.replica_id)
    return [f"{', '.join(names)}: {warning}" for warning, names in replicas.items()]


def _describe_grants(token: int) -> str:
    """A restore makes the fencing counter jump, after which it no longer counts the grants."""
    is_restored = token >= BLIND_JUMP
    return f"fencing token {token}" if is_restored else f"{output.pluralize(token, 'grant')} so far"


def print_replica_warnings(statuses: Statuses, *, has_leader: bool) -> None:
    """Warn about each replica that cannot serve or has yet to join, with the remedy."""
    responses = _successful_responses(statuses)
    joining = {*find_unadded(responses), *_learners(_latest_status(responses))}
    for response in responses:
        if response.divergence:
            warning = f"{response.replica_id} has stopped serving: {response.divergence}"
            note = "to rebuild it: stop it, move events/ and diverged.json out of its data directory, and start it"
            output.print_line(warning, note=note, error=True)
        if response.forwarding_problem:
            output.print_line(f"{response.replica_id}: {response.forwarding_problem}", error=True)
        if response.removed:
            warning = f"{response.replica_id} was removed from the cluster; stop its process"
            output.print_line(warning, error=True)
        elif response.replica_id in joining:
            continue  # It has lost no data.
        elif response.without_seat and not response.divergence:  # A diverged replica stops Raft.
            warning = f"{response.replica_id} is not a member: the cluster does not recognize its data directory"
            note = (
                f"if it lost its disk: raftalloc replica replace {response.replica_id}"
                if has_leader or response.leader_id
                else "start the other replicas; if a majority lost their data, see `raftalloc restore --help`"
            )
            output.print_line(warning, note=note, error=True)
    for problem in find_membership_warnings(responses):
        output.print_line(f"warning: {problem.text}", note=problem.remedy, error=True)


def _find_silent_leader(statuses: Statuses) -> str:
    """Return the address of a leader that is in contact with a follower but sent no status, or ""."""
    responses = _successful_responses(statuses)
    responded = {each.replica_id for each in responses}
    addresses = (each.leader_address for each in responses if each.leader_id not in responded)
    return next(filter(None, addresses), "")


def _print_status(statuses: Statuses, summary: Health) -> None:
    output.print_table(replicas_table(statuses))
    responses = _successful_responses(statuses)
    latest = _latest_status(responses)
    if latest is not None:
        gpus = latest.gpus_out_of_service
        closed = f" {output.pluralize(gpus, 'GPU')} out of service," if gpus else ""
        output.print_wrapped(
            f"cluster {latest.cluster_id}: {summary.up} of {summary.total} replicas up,"
            f" {output.pluralize(latest.nodes_total, 'node')},{closed}"
            f" {latest.allocations_live} live, {latest.requests_waiting} waiting,"
            f" {_describe_grants(latest.grants_total)}",
            note=f"clock {output.format_brief_time(latest.clock_ms)}"
            + (
                f", last backup {output.format_brief_time(at)}"
                if (at := latest.last_backup_ms)
                else ""
            ),
        )
        if from_ms := _history_from_ms(responses):
            length = output.format_duration(max(0, latest.clock_ms - from_ms))
            output.print_line(
                f"history reaches back to {output.format_brief_time(from_ms)}", note=length
            )
        if latest.paused_index:
            output.print_line(
                f"RECOVERY MODE: timers and admission have been paused since index {latest.paused_index}, "
                f"{output.format_brief_time(latest.paused_ms)}",
                note="remove the cause, then run `raftalloc admin resume`",
                error=True,
            )
        _print_rules_notice(latest.rules_version, responses)
        _print_default_role_warning(latest)
    refusing = [
        each for each in statuses.values() if isinstance(each, RaftallocError) and _is_up(each)
    ]
    if not summary.leader and refusing:
        output.print_line(
            "no leader is known",
            note="some replicas refused the connection or its credentials",
            error=True,
        )
    elif not summary.leader and (address := _find_silent_leader(statuses)):
        output.print_line(
            f"no leader answers: the replicas follow one whose API at {address} cannot be reached",
            note="check that address and its firewall, or stop that replica so that another leads",
            error=True,
        )
    elif not summary.leader:
        output.print_line("no leader", note="more than half of the replicas must be up", error=True)
    elif summary.is_degraded:
        warning = f"redundancy is reduced: {summary.voting} of {summary.total} replicas can vote"
        output.print_line(warning, error=True)
    if summary.learners:
        voters = summary.total - len(summary.learners)
        warning = (
            f"learners: {', '.join(summary.learners)};"
            f" a quorum is {voters // 2 + 1} of {voters} voters"
        )
        output.print_line(warning, note="`raftalloc replica list` shows their progress", error=True)
    if summary.diverged:
        output.print_line(
            "replicas have DIVERGED: their digests differ at the same index", error=True
        )
    print_replica_warnings(statuses, has_leader=bool(summary.leader))
    for warning in certificate_warnings(responses, system_time_s()):
        output.print_line(warning, error=True)
    if summary.violation:
        output.print_line(f"invariant violated: {summary.violation}", error=True)
    _print_digests(statuses)


def _print_digests(statuses: Statuses) -> None:
    if len(set(_digest_indices(statuses).values())) > 1:
        output.print_line(
            "digests at different indices were not compared",
            note="a replica is behind or runs an older version; try again without writes",
            error=True,
        )
    for response in _successful_responses(statuses):
        if response.content_digest:
            digest = f"{response.chain_digest[:16]} {response.content_digest[:16]}"
            output.print_line(
                f"{response.replica_id} at {response.digest_index}: {digest}, invariants {response.invariants}"
            )
