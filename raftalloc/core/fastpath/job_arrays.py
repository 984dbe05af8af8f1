"""Job arrays among plain commands: each member is decided as if it were a request of its own.

    wanted       how many allocations commands ask for
    members_of   commands of a batch as so many requests for one allocation each, and the releases between them
    carry_on     what the kernel did of those, told of the arrays as such

The kernel stops at the first member that does not fit: an array may have begun by then. The general path goes on with
it, from that member on (`requests.allocate`): it knows what is to wait, and what is to be said.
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
    """Of the commands of a batch from `row` on; `apart` has each as a command that names no attempt.

    sizes: (commands,), so many of each; a release has one. before: so many more of the first run already.
    """

    batch: Batch
    row: int
    sizes: Column
    before: int
    apart: Batch


def wanted(asked: Sequence[Asked]) -> int:
    """Members of all requests."""
    if isinstance(asked, Asks):
        requests = asked.commands.columns.get(_ALLOCATE)
        return int(requests.column("count").sum()) if requests is not None else 0
    commands = (each.command for each in asked)
    return sum(command.count for command in commands if isinstance(command, Allocate))


def members_of(batch: Batch, row: int, sizes: Column, before: int = 0) -> Members:
    """Those of so many commands."""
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
    """With these fields at their defaults."""
    streams = {name: each for name, each in columns.streams.items() if name not in names}
    return replace(columns, streams=streams)


def carry_on(
    state: State, members: Members, run: commit.Run, started: int
) -> tuple[Happenings, Answers]:
    """Change the state by the first `started` members, which the kernel has carried out.

    Answers what happened, and the outcomes of the commands that are done whole.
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
    """The grants as members of their requests, and so they are written down. requests: (members,), the ids."""
    grants = ~run.releases
    state.leases.table.columns["request_id"][run.told.rows] = requests[grants]
    return replace(granted, streams={**granted.streams, "request_id": (requests[grants],)})
