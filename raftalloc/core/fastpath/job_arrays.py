"""Run job arrays on the fast path by expanding each member into its own request.

The kernel stops at the first member that does not fit, possibly in the middle of an array. The slow
path (`decide.allocations`) resumes at that member, decides whether the rest is queued, and produces
the outcome.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.encoding.blocks import COMMANDS, Asks, Columns, Rows
from raftalloc.core.encoding.results import EVENTS, Answers, Happenings
from raftalloc.core.fastpath import commit
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.model.commands import Allocate, Asked, Release
from raftalloc.core.model.events import Answered, Granted
from raftalloc.core.state.root import State

_ALLOCATE: Final = COMMANDS.numbers[Allocate]
_RELEASE: Final = COMMANDS.numbers[Release]
_GRANTED: Final = EVENTS.numbers[Granted]
_ANSWERED: Final = EVENTS.numbers[Answered]


class Members(NamedTuple):
    """The commands of `batch` from `row` on, with job arrays expanded.

    Attributes:
        sizes: Members per command; 1 for a release.
        already_started: Members of the first command that started earlier, not in `sizes`.
        expanded: One sessionless command per member.
    """

    batch: Batch
    row: int
    sizes: Column
    before: int
    apart: Batch


def wanted(asked: Sequence[Asked]) -> int:
    """Return the total number of allocations that the commands request."""
    if isinstance(asked, Asks):
        requests = asked.commands.columns.get(_ALLOCATE)
        return int(requests.column("count").sum()) if requests is not None else 0
    commands = (each.command for each in asked)
    return sum(command.count for command in commands if isinstance(command, Allocate))


def members_of(batch: Batch, row: int, sizes: Column, before: int = 0) -> Members:
    """Expand `len(sizes)` commands into single-allocation requests and releases."""
    stop = row + len(sizes)
    grants, releases = (
        np.arange(earlier[row], earlier[stop])
        for earlier in (batch.grants_before, batch.releases_before)
    )
    are_grants = batch.grants[row:stop]
    numbers = np.where(are_grants, np.uint8(_ALLOCATE), np.uint8(_RELEASE))
    allocate = batch.allocate.take(np.repeat(grants, sizes[are_grants]))
    columns = {_ALLOCATE: _without(allocate, "count"), _RELEASE: batch.release.take(releases)}
    commands = Rows(COMMANDS, np.repeat(numbers, sizes).tobytes(), columns)
    origins = batch.origins.take(np.repeat(np.arange(row, stop), sizes))
    apart = Batch(Asks(commands, _without(origins, "session", "sequence")))
    return Members(batch, row, sizes, before, apart)


def _without(columns: Columns, *names: str) -> Columns:
    """Return a copy with the named fields reset to their defaults."""
    streams = {name: each for name, each in columns.streams.items() if name not in names}
    return replace(columns, streams=streams)


def carry_on(
    state: State, members: Members, run: commit.Run, started: int
) -> tuple[Happenings, Answers]:
    """Finish the first `started` members, which the kernel has applied.

    Return their events, and outcomes for the commands that completed in full.
    """
    batch, row, sizes = members.batch, members.row, members.sizes
    run = run.first(started)
    caused, events, each = commit.change(state, run)
    ends = sizes.cumsum()
    starts = ends - sizes
    whole = int(np.searchsorted(ends, started, "right"))
    of_command = np.repeat(np.arange(len(sizes)), sizes)[:started]
    requests = each.subject[starts[: of_command[-1] + 1]]
    requests[0] -= members.before
    if _GRANTED in events:
        events[_GRANTED] = _of_requests(state, run, events[_GRANTED], requests[of_command])

    firsts, among = starts[:whole], slice(row, row + whole)
    answers = Answers(
        each.status[firsts], requests[:whole], sizes[:whole], each.token[firsts], state.index
    )
    answered = commit.keep_answers(state, batch, among, answers)
    named = np.flatnonzero(batch.origins.column("session")[among])
    numbers = np.insert(caused, ends[named], np.uint8(_ANSWERED))
    causes = row + np.insert(of_command, ends[named], named)
    some = {number: found for number, found in events.items() if found.count}
    if answered.count:
        some[_ANSWERED] = answered
    return Happenings(Rows(EVENTS, numbers.tobytes(), some), causes), answers


def _of_requests(state: State, run: commit.Run, granted: Columns, requests: Column) -> Columns:
    """Set each member's request id, in both the allocation table and its `Granted` event."""
    grants = ~run.releases
    state.leases.table.columns["request_id"][run.told.rows] = requests[grants]
    return replace(granted, streams={**granted.streams, "request_id": (requests[grants],)})
