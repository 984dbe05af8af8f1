"""Run job arrays on the fast path by expanding each member into its own request.

The kernel stops at the first member that does not fit, possibly in the middle of an array. The slow
path (`decide.allocations`) resumes at that member, decides whether the rest is queued, and produces
the outcome.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column, broadcast
from raftalloc.core.encoding.blocks import COMMANDS, CommandColumns, MixedRecords, RecordColumns
from raftalloc.core.encoding.results import EVENTS, EventColumns, OutcomeColumns
from raftalloc.core.fastpath import answers, commit
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.fastpath.forms import Forms
from raftalloc.core.model.commands import Allocate, CommandEnvelope, Release
from raftalloc.core.model.events import Answered, Granted
from raftalloc.core.model.scheduling.saved_request import NO_SAVED_REQUEST
from raftalloc.core.state.root import State

_ALLOCATE: Final = COMMANDS.type_ids[Allocate]
_RELEASE: Final = COMMANDS.type_ids[Release]
_GRANTED: Final = EVENTS.type_ids[Granted]
_ANSWERED: Final = EVENTS.type_ids[Answered]


class Expansion(NamedTuple):
    """The commands of `batch` from `row` on, with job arrays expanded.

    Attributes:
        sizes: Members per command; 1 for a release.
        already_started: Members of the first command that started earlier, not in `sizes`.
        expanded: One sessionless command per member.
    """

    batch: Batch
    row: int
    sizes: Column
    already_started: int
    expanded: Batch


def count_requested(envelopes: Sequence[CommandEnvelope]) -> int:
    """Return the total number of allocations that the commands request."""
    if isinstance(envelopes, CommandColumns):
        requests = envelopes.commands.columns.get(_ALLOCATE)
        return int(requests.column("count").sum()) if requests is not None else 0
    return sum([each.command.count for each in envelopes if isinstance(each.command, Allocate)])


def expand(batch: Batch, row: int, sizes: Column, already_started: int = 0) -> Expansion:
    """Expand `len(sizes)` commands into single-allocation requests and releases. Size 0 drops one."""
    stop = row + len(sizes)
    grants, releases = (
        np.arange(prefix_counts[row], prefix_counts[stop])
        for prefix_counts in (batch.grants_before, batch.releases_before)
    )
    are_grants = batch.is_grant[row:stop]
    type_ids = np.where(are_grants, np.uint8(_ALLOCATE), np.uint8(_RELEASE))
    allocate = batch.allocate.take(np.repeat(grants, sizes[are_grants]))
    release = batch.release.take(np.repeat(releases, sizes[~are_grants]))
    columns = {_ALLOCATE: _reset_fields(allocate, "count"), _RELEASE: release}
    commands = MixedRecords(COMMANDS, np.repeat(type_ids, sizes).tobytes(), columns)
    origins = batch.origins.take(np.repeat(np.arange(row, stop), sizes))
    expanded = Batch(CommandColumns(commands, _reset_fields(origins, "session", "sequence")))
    return Expansion(batch, row, sizes, already_started, expanded)


def _reset_fields(columns: RecordColumns, *names: str) -> RecordColumns:
    """Return a copy with the named fields reset to their defaults."""
    streams = {name: each for name, each in columns.streams.items() if name not in names}
    return replace(columns, streams=streams)


def finish_run(
    state: State, expansion: Expansion, run: commit.Run, started: int
) -> tuple[EventColumns, OutcomeColumns]:
    """Finish the first `started` members, which the kernel has applied.

    Return their events, and outcomes for the commands that completed in full.
    """
    batch = expansion.batch
    row = expansion.row
    sizes = expansion.sizes
    run = run.prefix(started)
    member_types, events, member_outcomes = commit.update_state(state, run)
    ends = sizes.cumsum()
    starts = ends - sizes
    completed = int(np.searchsorted(ends, started, "right"))
    command_indices = np.repeat(np.arange(len(sizes)), sizes)[:started]
    request_ids = member_outcomes.subject[starts[: command_indices[-1] + 1]]
    request_ids[0] -= expansion.already_started
    if _GRANTED in events:
        events[_GRANTED] = _assign_request_ids(
            state, run, events[_GRANTED], request_ids[command_indices]
        )

    first_members = starts[:completed]
    selection = slice(row, row + completed)
    outcomes = OutcomeColumns(
        member_outcomes.status[first_members],
        request_ids[:completed],
        sizes[:completed],
        member_outcomes.token[first_members],
        state.index,
    )
    answered = answers.record_outcomes(state, batch, selection, outcomes)
    with_session = np.flatnonzero(batch.origins.column("session")[selection])
    type_ids = np.insert(member_types, ends[with_session], np.uint8(_ANSWERED))
    causes = row + np.insert(command_indices, ends[with_session], with_session)
    by_type = {number: found for number, found in events.items() if found.count}
    if answered.count:
        by_type[_ANSWERED] = answered
    return EventColumns(MixedRecords(EVENTS, type_ids.tobytes(), by_type), causes), outcomes


def mark_gang(members: Batch, gang_id: int) -> None:
    """Add gang membership to the request that the expanded members will save."""
    saved = members.forms.saved[0] if members.forms else NO_SAVED_REQUEST
    count = members.allocate.count
    members.forms = Forms([replace(saved, gang_id=gang_id, gang_size=count)], broadcast(0, count))


def _assign_request_ids(
    state: State, run: commit.Run, granted: RecordColumns, requests: Column
) -> RecordColumns:
    """Set each member's request id, in both the allocation table and its `Granted` event."""
    grants = ~run.is_release
    state.allocations.table.columns["request_id"][run.outputs.rows] = requests[grants]
    return replace(granted, streams={**granted.streams, "request_id": (requests[grants],)})
