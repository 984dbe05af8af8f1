"""Decide which commands and states are eligible for the fast path.

A command is eligible if every field outside an allowlist has its default value, so a new field
takes the slow path automatically. A state is eligible if no feature that the fast path lacks could
affect such a command. The fast-path tests list the reviewed parts of the state and fail when a new
one appears.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import Loop, Room
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import COMMANDS, Asks, Columns, translated
from raftalloc.core.encoding.fields import Strings
from raftalloc.core.encoding.fingerprints import fingerprints, hashes_of
from raftalloc.core.fastpath.strings import Wording
from raftalloc.core.model.commands import Allocate, Release, Renew
from raftalloc.core.model.quantities import GPU
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State

_ALLOCATE: Final = COMMANDS.numbers[Allocate]
_RELEASE: Final = COMMANDS.numbers[Release]
_RENEW: Final = COMMANDS.numbers[Renew]
ALLOCATE: Final = (
    "agent_id",
    "agent_type",
    "workflow_id",
    "priority",
    "demand",
    "count",
    "duration_ms",
    "lease_ttl_ms",
    "wait_ms",
)
"""Allocate fields that the fast path supports. `wait_ms` is safe because a request that does not
fit falls back to the slow path, which queues it.
"""
LEASE: Final = (
    "devices",
    "reservation_id",
    "preemptor",
    "preempt_ms",
    "labels",
    "again",
    "wish",
    "replacement",
    "replaces",
)
"""Allocation columns that must all be 0 for the kernel to release the row."""


PAUSE_MAX: Final = 256
LOOK_MIN: Final = 32
_ANYBODY: Final = -1
_NOBODY: Final = -2
"""Owner sentinels for commands with no session and with an unknown session."""


class Batch:
    """The commands of one log entry, classified for the fast path.

    Attributes:
        grants_before: Prefix counts of Allocate commands, shape (commands + 1,).
        releases_before: Prefix counts of Release commands, same shape.
        run_end: For each command, the exclusive end of its run, or its own row if ineligible. A run
            holds either requests and releases, or renewals.
        sizes: Allocations requested by each eligible command; None if always one.
        window: Maximum number of commands to prepare at once.
        slow_until: Rows before this one take the slow path.
        backoff: Length of the current slow-path stretch, in rows.
        partial_array: (row, members started) of a job array that the slow path must finish.
    """

    def __init__(self, asks: Asks) -> None:
        columns = asks.commands.columns
        numbers = np.frombuffer(asks.commands.numbers, np.uint8)
        self.grants, self.releases = numbers == _ALLOCATE, numbers == _RELEASE
        self.renewals = numbers == _RENEW
        self.allocate = columns.get(_ALLOCATE) or _none_of(_ALLOCATE)
        self.release = columns.get(_RELEASE) or _none_of(_RELEASE)
        self.renew = columns.get(_RENEW) or _none_of(_RENEW)
        self.origins = asks.origins
        self.wording = Wording(self.allocate.texts or self.release.texts)
        self.parts_before = np.zeros(self.allocate.count + 1, np.int64)
        self.sizes: Column | None = None
        plain = self.releases.copy()
        if self.allocate.count:
            plain[self.grants] = plain_requests(self.allocate)
            self.allocate.column("demand").cumsum(out=self.parts_before[1:])
            if not self.allocate.says_nothing("count"):
                self.sizes = np.ones(len(numbers), np.int64)
                self.sizes[self.grants] = self.allocate.column("count")
        if self.renew.count:
            plain[self.renewals] = self.renew.is_usual("extension_ms")
        if not self.origins.says_nothing("key"):
            plain &= self.origins.is_usual("key")
        found = np.zeros((3, len(numbers) + 1), np.int64)
        self.grants_before, self.releases_before, self.until = found[0], found[1], found[2]
        sort_out.run(
            self.grants, self.releases, plain, self.grants_before, self.releases_before, self.until
        )
        self.most = len(numbers)
        self.alone = self.pause = 0
        self.started = (0, 0)
        self._digests: Column | None = None

    def go_alone(self, row: int, least: int, done: int = 0) -> None:
        """Send at least `min_rows` commands from `row` on to the slow path.

        Exponential backoff bounds the preparation wasted on, say, a retried batch or a full fleet.
        It resets when `done`, the length of the run just applied, reaches `WINDOW_MIN`.
        """
        if done < LOOK_MIN:
            self.pause, self.most = 2 * self.pause, self.most // 2
        else:
            self.pause, self.most = 0, 2 * done
        self.pause, self.most = min(max(least, self.pause), PAUSE_MAX), max(self.most, LOOK_MIN)
        self.alone = row + self.pause

    def started_at(self, row: int) -> int:
        """Return how many members of the job array at `row` have already started."""
        return self.started[1] if self.started[0] == row else 0

    def parts(self, grants: slice) -> slice:
        """Return the slice of the `demand` item streams that belongs to these requests."""
        return slice(self.parts_before[grants.start], self.parts_before[grants.stop])

    def translate_kinds(self, grants: slice, of: Callable[[str], int]) -> Column:
        """Map the resource kind of each demand part of these requests through `lookup`."""
        _, kinds, _ = self.allocate.streams["demand"]
        return translated(kinds[self.parts(grants)], self.allocate.texts, of)

    def digests(self) -> Column:
        """Return the idempotency fingerprints of eligible commands, shape (commands,)."""
        if self._digests is None:
            self._digests = np.zeros(len(self.grants), np.int64)
            texts: Sequence[str] | None = None
            for columns, rows in (
                (self.allocate, self.grants),
                (self.release, self.releases),
                (self.renew, self.renewals),
            ):
                if columns.count:
                    if columns.texts is not texts:  # Usually all share the entry's table.
                        texts, hashes = columns.texts, hashes_of(columns.texts)
                    self._digests[rows] = fingerprints(columns, hashes).view(np.int64)
        return self._digests


@Loop
def sort_out(
    grants: Mask,
    releases: Mask,
    plain: Mask,
    grants_before: Room,
    releases_before: Room,
    until: Room,
) -> None:
    """Fill in the prefix counts and run ends of a `Batch`.

    An eligible command that is neither a grant nor a release is a renewal.
    """
    for row in range(len(plain)):
        grants_before[row + 1] = grants_before[row] + grants[row]
        releases_before[row + 1] = releases_before[row] + releases[row]
    end, renewing = len(plain), False
    for row in range(len(plain) - 1, -1, -1):
        renews = not (grants[row] or releases[row])
        if not plain[row]:
            end = row
        elif renews != renewing:
            end = row + 1
        until[row], renewing = end, renews


@cache
def _none_of(number: int) -> Columns:
    layout, nothing = COMMANDS.layouts[number], np.zeros(0, np.int64)
    streams = {field.name: (nothing,) * len(field.type.texts) for field in layout.fields}
    return Columns(layout, 0, (), streams)


def is_plain(state: State) -> bool:
    """Return whether only capacity, `quota_guard` and `queue_guard` can affect a command.

    Call this after `settle`. Soft taints, soft borrowing rules, bursts that a release could end and
    any work that is still due require the slow path.
    """
    return ends_plainly(state) and not (
        state.promises.unchecked
        or state.budgets.to_look
        or (state.budgets.by_row and state.budgets.deadlines.due(state.now_ms))
        or state.fleet.is_tainted(soft=True)
        or not state.quotas.soft.keys().isdisjoint(state.quotas.lending.ruled)
        or (state.quotas.soft and state.quotas.adjustments.forces)
        or any(burst.until_ms or burst.spent for burst in state.quotas.bursts.values())
        or state.deadlines.due(state.now_ms) is not None
    )


def ends_plainly(state: State) -> bool:
    """Return whether ending an allocation affects only its suppliers and quota usage.

    This is false while there are victims, migrations, delegated budgets or quota overruns.
    """
    return not (
        state.leases.victims
        or state.leases.bereft
        or state.delegations.by_id
        or state.quotas.overruns
        # The usage period expired while idle; the next charge starts a new one.
        or 0 < state.quotas.past.ends_ms <= state.now_ms
    )


def is_settled(state: State) -> bool:
    """Return whether the last `settle`, which does bounded work, left nothing to do."""
    return not (
        state.deadlines.due(state.now_ms) is not None
        or state.freed.any()
        or state.promises.unchecked
        or state.budgets.to_look
    )


def plain_requests(allocates: Columns) -> Mask:
    """Return a mask of the requests that use only supported fields and no GPUs."""
    plain = allocates.column("count") > 0
    for name in allocates.streams:
        if name not in ALLOCATE and not allocates.says_nothing(name):
            plain &= allocates.is_usual(name)
    lengths, kinds, _ = allocates.streams["demand"]
    plain &= lengths > 0
    if GPU in allocates.texts:
        gpu = np.array([text == GPU for text in allocates.texts], np.bool_)
        plain[np.repeat(np.arange(allocates.count), lengths)[gpu[kinds]]] = False
    return plain


def new_attempts(state: State, batch: Batch, row: int, stop: int) -> int:
    """Count the leading commands that have no session, or are new to their sender's session."""
    origins, among = batch.origins, slice(row, stop)
    idents, places = distinct(origins.column("session")[among])
    if not any(idents):
        return stop - row
    sessions = list(map(state.sessions.sessions.get, idents))
    number = Strings().number
    principals = origins.translate("principal", number, among)
    owners = [
        number(each.principal) if each else _NOBODY if ident else _ANYBODY
        for ident, each in zip(idents, sessions, strict=True)
    ]
    floors = np.array([each.floor if each else 0 for each in sessions])
    sequences, firsts = origins.column("sequence")[among], np.zeros(len(idents), np.int64)
    count = count_rising.run(places, sequences, principals, np.array(owners), floors, firsts)
    for place, (session, first) in enumerate(zip(sessions, firsts.tolist(), strict=True)):
        if session is not None and 0 < first <= session.outcomes.latest:  # Reordered or retried.
            (its,) = (places == place).nonzero()
            count = int(its[session.outcomes.knows(sequences[its])].min(initial=count))
    return count


@Loop
def count_rising(
    sessions: Column,
    sequences: Column,
    principals: Column,
    owners: Column,
    floors: Room,
    firsts: Room,
) -> int:
    """Count the leading commands sent by their session's owner in increasing sequence.

    Increasing order ensures that no command is expired by an earlier one in the run. The last three
    arguments are indexed by session: `floors` is advanced in place, and `first_sequences` is an
    output.
    """
    for row in range(len(sessions)):
        session = sessions[row]
        if owners[session] == _ANYBODY:
            continue
        if principals[row] != owners[session] or sequences[row] <= floors[session]:
            return row
        floors[session] = sequences[row]
        if firsts[session] == 0:
            firsts[session] = sequences[row]
    return len(sessions)
