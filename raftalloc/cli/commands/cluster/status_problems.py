"""The problems with clocks, tables and stores that `raftalloc status` reports."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.quotas.calendars import OFFSET_WARNING_MS
from raftalloc.values.times import format_duration

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.api.v1.admin_pb2 import StatusResponse

_SLOW_SYNCS: Final = "syncs"
_STORE_REMEDIES: Final = {
    "events": "replace this replica; if it is the only one, back it up and restore the backup",
    "snapshots": "check the disk; the next two snapshots replace it",
    "disk": "free some space or enlarge the volume; never delete files in the data directory",
    "archive": "check storage.archive_dir and its mount; archiving resumes by itself",
    "writes": "check the disk; the replica serves again when the write returns",
}


class Problem(NamedTuple):
    """A warning and its remedy."""

    text: str
    remedy: str


def find_problems(responses: Sequence[StatusResponse]) -> Iterator[Problem]:
    """Yield the problems of the cluster, and then those of each member. They fail `--strict`."""
    members = [each for each in responses if not each.removed]
    if not members:
        return
    latest = max(members, key=lambda each: (each.term, each.role == "leader", each.applied_index))
    if abs(offset_ms := latest.time_offset_ms) > OFFSET_WARNING_MS:
        ahead = "it never goes back, and runs 10% slower until they agree; check the clocks"
        yield Problem(
            f"cluster time is {_describe(offset_ms)} the wall clocks",
            ahead if offset_ms > 0 else "the leader steps it forward",
        )
    if latest.refuses_new_work:
        yield Problem(
            "new work is refused, because disk space is low",
            "releases, renewals and administration continue; new work resumes when space returns",
        )
    if latest.unconfirmed_step_ms:
        yield Problem(
            "retention is suspended, because cluster time moved forward by "
            + format_duration(latest.unconfirmed_step_ms),
            "if the time is right, run `raftalloc admin confirm-time`",
        )
    for table in latest.full_tables:
        yield Problem(
            f"the table of {table.name.replace('_', ' ')} is nearly full: "
            f"{table.entries_count:,} of {table.entries_max:,} entries",
            table.remedy,
        )
    for each in members:
        if abs(error_ms := each.wall_clock_offset_ms + each.time_offset_ms) > OFFSET_WARNING_MS:
            text = f"{each.replica_id}: its wall clock is {_describe(error_ms)} the cluster's"
            yield Problem(text, "synchronize it with NTP")
        for store, problem in sorted(each.store_problems.items()):
            if store != _SLOW_SYNCS:
                yield Problem(f"{each.replica_id}: {problem}", _STORE_REMEDIES.get(store, ""))
        if each.catching_up:
            text = f"{each.replica_id} is catching up: {each.catching_up}"
            yield Problem(text, "wait for it before you stop another replica")
        elif latest.role == "leader" and each is not latest and _has_lost_leader(each):
            text = f"{each.replica_id} has no contact with the leader, so it may be behind"
            yield Problem(
                text, "wait for it; if this lasts, check the network between the Raft ports"
            )


def find_warnings(responses: Sequence[StatusResponse]) -> Iterator[Problem]:
    """Yield the warnings that do not fail `--strict`, because the replicas can serve."""
    for status in responses:
        if slowness := status.store_problems.get(_SLOW_SYNCS):
            remedy = "look for other writers and exhausted I/O credits, or move to a faster disk"
            yield Problem(f"{status.replica_id}: {slowness}", remedy)
    shortened = [status for status in responses if status.history_shortened and not status.removed]
    if shortened:
        names = ", ".join(status.replica_id for status in shortened)
        length_ms = min(status.clock_ms - status.history_from_ms for status in shortened)
        yield Problem(
            f"{names}: the size limit keeps only {format_duration(max(0, length_ms))} of history",
            "raise storage.retention_gb if the disk has room, or set storage.retention_days to less",
        )


def _has_lost_leader(status: StatusResponse) -> bool:
    return not (status.leader_address or status.without_seat or status.divergence)


def _describe(offset_ms: int) -> str:
    return f"{format_duration(abs(offset_ms))} {'ahead of' if offset_ms > 0 else 'behind'}"
