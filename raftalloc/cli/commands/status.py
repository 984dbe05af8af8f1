"""`raftalloc status`: replica and cluster health."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.connection import Connection, connected
from raftalloc.cli.local_cluster import leader_of, members_of
from raftalloc.cli.output import Exit
from raftalloc.client.rpc.transport import Untrusted, WrongName
from raftalloc.errors import (
    Forbidden,
    OutcomeUnknown,
    RaftallocError,
    Unauthenticated,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from rich.table import Table

    from raftalloc.client.client import Client

ASK_SECONDS = 2.0
"""A replica that does not respond within this time is reported as down."""

Statuses = dict[str, admin_pb2.StatusResponse | RaftallocError]
"""The status response or error from each endpoint."""


@dataclass(frozen=True, slots=True)
class Health:
    """Cluster health, derived from the replica statuses.

    Attributes:
        leader: ID of the leader, or empty.
        up: Number of members that responded.
        total: Number of members.
        learners: Sorted IDs of the non-voting members.
        diverged: Whether replicas have different digests at the same index.
        violation: The first invariant violation reported, or empty.
    """

    leader: str
    up: int
    total: int
    learners: tuple[str, ...]
    differing: bool
    unsound: str

    @property
    def exit(self) -> Exit:
        """The exit code. Down replicas are not a failure while there is a leader."""
        if not self.leader:
            return Exit.UNAVAILABLE
        return Exit.NO if self.differing or self.unsound else Exit.OK


@connected
def status(
    connection: Connection,
    digest: Annotated[
        bool,
        typer.Option(
            "--digest",
            help="Also compare state digests across replicas and check resource accounting.",
        ),
    ] = False,
) -> None:
    """Show the health of the cluster and each replica.

    Exits with 0 if there is a leader, 3 if not, and 1 if replicas have diverged
    or --digest finds an invariant violation. Removed replicas that are still
    running are listed but not counted.
    """
    statuses = connection.ask(lambda client: ask_all(client, with_digest=digest))
    found = health(statuses)
    if connection.as_json:
        output.show_json(
            {
                "leader": found.leader,
                "replicas_up": found.up,
                "replicas_total": found.total,
                "learners": found.learners,
                "digests_differ": found.differing,
                "replicas": {
                    endpoint: {"error": output.error_record(answer)}
                    if isinstance(answer, RaftallocError)
                    else output.plain(answer)
                    for endpoint, answer in statuses.items()
                },
            }
        )
    else:
        _draw(statuses, found)
    if found.exit is not Exit.OK:
        raise typer.Exit(int(found.exit))


async def ask_all(client: Client, *, with_digest: bool = False) -> Statuses:
    """Query all endpoints concurrently, then any other replicas they report."""
    known = list(client.endpoints)
    statuses = await _ask(client, known, with_digest=with_digest)
    answers = _answers(statuses)
    here = {answer.replica_id for answer in answers}
    named = {
        replica.address
        for answer in answers
        for replica in answer.replicas
        if replica.replica_id not in here
    }
    more = sorted(named - set(known))
    if more:
        statuses |= await _ask(client, more, with_digest=with_digest)
    return statuses


async def _ask(client: Client, endpoints: list[str], *, with_digest: bool) -> Statuses:
    async def one(endpoint: str) -> admin_pb2.StatusResponse | RaftallocError:
        request = admin_pb2.StatusRequest(with_digest=with_digest)
        try:
            return await client.admin.status(request, endpoint=endpoint, timeout=ASK_SECONDS)
        except RaftallocError as error:
            return error

    answers = await asyncio.gather(*(one(endpoint) for endpoint in endpoints))
    return dict(zip(endpoints, answers, strict=True))


def _answers(
    statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError],
) -> list[admin_pb2.StatusResponse]:
    return [each for each in statuses.values() if not isinstance(each, RaftallocError)]


def _latest(answers: Sequence[admin_pb2.StatusResponse]) -> admin_pb2.StatusResponse | None:
    """Return the newest status, preferring members: a removed replica's view is stale."""
    return max(answers, key=lambda each: (not each.removed, each.applied_index), default=None)


def _learners(latest: admin_pb2.StatusResponse | None) -> tuple[str, ...]:
    replicas = () if latest is None else latest.replicas
    return tuple(sorted(each.replica_id for each in replicas if each.learner))


def health(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> Health:
    """Summarize the replica statuses."""
    answers = _answers(statuses)
    latest = _latest(answers)
    members = members_of(latest) if latest is not None and latest.replicas else set()
    up = {each.replica_id for each in answers if not each.removed} & members
    digests: dict[int, set[tuple[str, str]]] = {}
    for answer in answers:
        if answer.content_digest:
            digest = (answer.chain_digest, answer.content_digest)
            digests.setdefault(answer.digest_index, set()).add(digest)
    unsound = [each.invariants for each in answers if each.invariants not in ("", "ok")]
    return Health(
        leader=leader_of(statuses),
        up=len(up) if members else len(answers),
        total=len(members) or len(statuses),
        learners=_learners(latest),
        differing=any(len(each) > 1 for each in digests.values())
        or any(each.divergence or each.differing for each in answers),
        unsound=unsound[0] if unsound else "",
    )


def replicas_table(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> Table:
    """Build a table with one row per replica."""
    learners = _learners(_latest(_answers(statuses)))
    rows = [
        (endpoint, "-", "up" if _is_up(answer) else "down", "", "", "", "", "", _why(answer))
        if isinstance(answer, RaftallocError)
        else (
            endpoint,
            answer.replica_id,
            _role(answer, learners),
            str(answer.term),
            str(answer.applied_index),
            "-" if answer.removed else str(answer.commit_index - answer.applied_index),
            str(answer.snapshot_index or "-"),
            output.span(answer.uptime_ms),
            _follows(answer),
        )
        for endpoint, answer in statuses.items()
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
    return output.table("", columns, rows)


def _role(answer: admin_pb2.StatusResponse, learners: Sequence[str]) -> str:
    if answer.removed:
        return "removed"
    return f"{answer.role}, non-voter" if answer.replica_id in learners else answer.role


def _follows(answer: admin_pb2.StatusResponse) -> str:
    if answer.divergence:
        return "DIVERGED"
    if answer.removed:
        return "stop it"
    if answer.without_seat:
        return "NOT A MEMBER"
    if not answer.leader_id:
        return "no leader"
    return "" if answer.leader_id == answer.replica_id else f"follows {answer.leader_id}"


def _is_up(error: RaftallocError) -> bool:
    """Return whether the error shows a running server, as TLS and authorization errors do."""
    return isinstance(error, (Untrusted, WrongName, Unauthenticated, Forbidden))


def _why(error: RaftallocError) -> str:
    """Shorten gRPC's verbose connection errors, but keep actionable TLS details."""
    text = str(error)
    if _is_up(error):
        refuses = not isinstance(error, Unavailable) or "closed the connection" in text
        return f"but {'refuses this client: ' if refuses else ''}{text.partition(': ')[2] or text}"
    if "TLS" in text or ".pem" in text or "certificate" in text:
        return text.partition(": ")[2] or text
    return "not responding" if isinstance(error, Unavailable | OutcomeUnknown) else text


def _draw(statuses: Statuses, found: Health) -> None:
    output.console().print(replicas_table(statuses))
    answers = _answers(statuses)
    latest = _latest(answers)
    if latest is not None:
        output.say(
            f"cluster {latest.cluster_id}: {found.up} of {found.total} replicas up,"
            f" {output.counted(latest.nodes_total, 'node')}, {latest.allocations_live} live,"
            f" {latest.requests_waiting} waiting,"
            f" {output.counted(latest.grants_total, 'grant')} so far",
            note=f"clock {output.moment(latest.clock_ms)}",
        )
    refusing = [
        each for each in statuses.values() if isinstance(each, RaftallocError) and _is_up(each)
    ]
    if not found.leader and refusing:
        output.say(
            "no leader is known",
            note="authentication or authorization failed with some replicas",
            error=True,
        )
    elif not found.leader:
        output.say("no leader", note="more than half of the replicas must be up", error=True)
    if found.learners:
        voters = found.total - len(found.learners)
        story = (
            f"learners: {', '.join(found.learners)};"
            f" a quorum is {voters // 2 + 1} of {voters} voters"
        )
        output.say(story, note="`raftalloc replica list` shows their progress", error=True)
    if found.differing:
        output.say("replicas have DIVERGED: their digests differ at the same index", error=True)
    for answer in answers:
        if answer.divergence:
            story = f"{answer.replica_id} has stopped serving: {answer.divergence}"
            output.say(story, note="see docs/troubleshooting.md to rebuild it", error=True)
        if answer.removed:
            story = f"{answer.replica_id} was removed from the cluster; stop its process"
            output.say(story, error=True)
        elif answer.without_seat:
            story = f"{answer.replica_id} is not a member: the cluster does not recognize its data directory"
            note = f"if it lost its disk: raftalloc replica replace {answer.replica_id}"
            output.say(story, note=note, error=True)
    if found.unsound:
        output.say(f"invariant violated: {found.unsound}", error=True)
    for answer in answers:
        if answer.content_digest:
            digest = f"{answer.chain_digest[:16]} {answer.content_digest[:16]}"
            output.say(
                f"{answer.replica_id} at {answer.digest_index}: {digest}, invariants {answer.invariants}"
            )
