"""Decide which commands and states are eligible for the fast path.

A command is eligible if every field outside an allowlist has its default value, so a new field
takes the slow path automatically. A state is eligible if no feature that the fast path lacks could
affect such a command. The fast-path tests list the reviewed parts of the state and fail when a new
one appears.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.jit import JitLoop, OutputColumn
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import (
    COMMANDS,
    CommandColumns,
    RecordColumns,
    map_string_indices,
)
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.fingerprints import fingerprints, hash_strings
from raftalloc.core.fastpath.forms import FORM_FIELDS, Forms, find_forms
from raftalloc.core.fastpath.strings import EventStrings
from raftalloc.core.model.commands import Allocate, Release, Renew
from raftalloc.core.state.root import State

_ALLOCATE: Final = COMMANDS.type_ids[Allocate]
_RELEASE: Final = COMMANDS.type_ids[Release]
_RENEW: Final = COMMANDS.type_ids[Renew]
SUPPORTED_FIELDS: Final = (
    "agent_id",
    "agent_type",
    "workflow_id",
    "priority",
    "demand",
    "count",
    "duration_ms",
    "lease_ttl_ms",
    "wait_ms",
    "renews_wait",
    "protected",
    *FORM_FIELDS,
)
"""Allocate fields that the fast path supports. `wait_ms` and `renews_wait` are safe because a request
that does not fit falls back to the slow path, which queues it.
`forms` checks the policy and the placement spec.
"""
SLOW_PATH_COLUMNS: Final = (
    "reservation_id",
    "preemptor",
    "preempt_ms",
    "labels",
    "replacement",
    "replaces",
    "exceeds_quota",
    "devices_changed_ms",
)
"""Allocation columns that must all be 0 for the kernel to release the row."""


BACKOFF_MAX: Final = 256
WINDOW_MIN: Final = 32
_NO_SESSION: Final = -1
_UNKNOWN_SESSION: Final = -2
"""Owner sentinels for commands with no session and with an unknown session."""


class Batch:
    """The commands of one log entry, classified for the fast path.

    Attributes:
        grants_before: Prefix counts of Allocate commands, shape (commands + 1,).
        releases_before: Prefix counts of Release commands, same shape.
        run_end: For each command, the exclusive end of its run, or its own row if ineligible. A run
            holds either requests and releases, or renewals.
        sizes: Allocations requested by each eligible command; None if always one.
        forms: The placement requirements of the requests; None if there are none.
        window: Maximum number of commands to prepare at once.
        slow_until: Rows before this one take the slow path.
        backoff: Length of the current slow-path stretch, in rows.
        partial_array: (row, members started) of a job array that the slow path must finish.
    """

    def __init__(self, envelopes: CommandColumns) -> None:
        self.envelopes, columns = envelopes, envelopes.commands.columns
        type_ids = np.frombuffer(envelopes.commands.type_ids, np.uint8)
        self.is_grant, self.is_release = type_ids == _ALLOCATE, type_ids == _RELEASE
        self.is_renewal = type_ids == _RENEW
        self.allocate = columns.get(_ALLOCATE) or _empty_columns(_ALLOCATE)
        self.release = columns.get(_RELEASE) or _empty_columns(_RELEASE)
        self.renew = columns.get(_RENEW) or _empty_columns(_RENEW)
        self.origins = envelopes.origins
        self.strings = EventStrings(self.allocate.string_table or self.release.string_table)
        self.parts_before = np.zeros(self.allocate.count + 1, np.int64)
        self.sizes: Column | None = None
        self.forms = find_forms(self.allocate) if self.allocate.count else None
        eligible = self.is_release.copy()
        if self.allocate.count:
            eligible[self.is_grant] = eligible_requests(self.allocate, self.forms)
            self.allocate.column("demand").cumsum(out=self.parts_before[1:])
            if not self.allocate.is_all_default("count"):
                self.sizes = np.ones(len(type_ids), np.int64)
                self.sizes[self.is_grant] = self.allocate.column("count")
        if self.renew.count:
            eligible[self.is_renewal] = self.renew.default_mask("extension_ms")
        if not self.origins.is_all_default("key"):
            eligible &= self.origins.default_mask("key")
        buffers = np.zeros((3, len(type_ids) + 1), np.int64)
        self.grants_before, self.releases_before, self.run_end = buffers[0], buffers[1], buffers[2]
        find_runs.run(
            self.is_grant,
            self.is_release,
            eligible,
            self.grants_before,
            self.releases_before,
            self.run_end,
        )
        self.window = len(type_ids)
        self.slow_until = self.backoff = 0
        self.partial_array = (0, 0)
        self._digests: Column | None = None

    def back_off(self, row: int, min_rows: int, done: int = 0) -> None:
        """Send at least `min_rows` commands from `row` on to the slow path.

        Exponential backoff bounds the preparation wasted on, say, a retried batch or a full fleet.
        It resets when `done`, the length of the run just applied, reaches `WINDOW_MIN`.
        """
        if done < WINDOW_MIN:
            self.backoff, self.window = 2 * self.backoff, self.window // 2
        else:
            self.backoff, self.window = 0, 2 * done
        self.backoff, self.window = (
            min(max(min_rows, self.backoff), BACKOFF_MAX),
            max(self.window, WINDOW_MIN),
        )
        self.slow_until = row + self.backoff

    def members_started(self, row: int) -> int:
        """Return how many members of the job array at `row` have already started."""
        return self.partial_array[1] if self.partial_array[0] == row else 0

    def demand_slice(self, grants: slice) -> slice:
        """Return the slice of the `demand` item streams that belongs to these requests."""
        return slice(self.parts_before[grants.start], self.parts_before[grants.stop])

    def map_kinds(self, grants: slice, lookup: Callable[[str], int]) -> Column:
        """Map the resource kind of each demand part of these requests through `lookup`."""
        _, kinds, _ = self.allocate.streams["demand"]
        return map_string_indices(
            kinds[self.demand_slice(grants)], self.allocate.string_table, lookup
        )

    def digests(self) -> Column:
        """Return the idempotency fingerprints of eligible commands, shape (commands,)."""
        if self._digests is None:
            self._digests = np.zeros(len(self.is_grant), np.int64)
            string_table: Sequence[str] | None = None
            for columns, rows in (
                (self.allocate, self.is_grant),
                (self.release, self.is_release),
                (self.renew, self.is_renewal),
            ):
                if columns.count:
                    if (
                        columns.string_table is not string_table
                    ):  # Usually all share the entry's table.
                        string_table = columns.string_table
                        hashes = hash_strings(columns.string_table)
                    self._digests[rows] = fingerprints(columns, hashes).view(np.int64)
        return self._digests


@JitLoop
def find_runs(
    grants: Mask,
    releases: Mask,
    eligible: Mask,
    grants_before: OutputColumn,
    releases_before: OutputColumn,
    run_end: OutputColumn,
) -> None:
    """Fill in the prefix counts and run ends of a `Batch`.

    An eligible command that is neither a grant nor a release is a renewal.
    """
    for row in range(len(eligible)):
        grants_before[row + 1] = grants_before[row] + grants[row]
        releases_before[row + 1] = releases_before[row] + releases[row]
    end = len(eligible)
    renewing = False
    for row in range(len(eligible) - 1, -1, -1):
        renews = not (grants[row] or releases[row])
        if not eligible[row]:
            end = row
        elif renews != renewing:
            end = row + 1
        run_end[row] = end
        renewing = renews


@cache
def _empty_columns(type_id: int) -> RecordColumns:
    layout = COMMANDS.layouts[type_id]
    empty = np.zeros(0, np.int64)
    streams = {field.name: (empty,) * len(field.type.is_string) for field in layout.fields}
    return RecordColumns(layout, 0, (), streams)


def is_state_eligible(state: State) -> bool:
    """Return whether only capacity, `quota_guard` and `queue_guard` can affect a command.

    Call this after `settle`. It does bounded work, and anything still due requires the slow path.
    """
    return can_batch_releases(state) and not (
        state.planned_starts.unchecked
        or state.freed.needs_drain_review
        or state.is_sharing_due
        or state.budgets.dirty_rows
        or (state.budgets.by_row and state.budgets.deadlines.due(state.now_ms))
        or state.deadlines.due(state.now_ms) is not None
    )


def can_batch_releases(state: State) -> bool:
    """Return whether ending an allocation affects only its suppliers and quota usage.

    Callers must also keep releases off `placement.at_risk.watched_rows` and `quota_guard.is_prepaid`.
    """
    return not (
        state.allocations.orphaned_migrations
        # The usage period expired while idle; the next charge starts a new one.
        or 0 < state.quotas.history.ends_ms <= state.now_ms
    )


def is_settled(state: State) -> bool:
    """Return whether the last `settle`, which does bounded work, left nothing to do."""
    return not (
        state.deadlines.due(state.now_ms) is not None
        or state.freed.any()
        or state.is_sharing_due
        or state.planned_starts.unchecked
        or state.budgets.dirty_rows
    )


def eligible_requests(allocates: RecordColumns, forms: Forms | None) -> Mask:
    """Return a mask of the requests that use only supported fields."""
    eligible = allocates.column("count") > 0
    for name in allocates.streams:
        if name not in SUPPORTED_FIELDS and not allocates.is_all_default(name):
            eligible &= allocates.default_mask(name)
    eligible &= allocates.column("demand") > 0
    return eligible & forms.supported() if forms else eligible


def count_new_attempts(state: State, batch: Batch, row: int, stop: int) -> int:
    """Count the leading commands that have no session, or are new to their sender's session."""
    origins = batch.origins
    selection = slice(row, stop)
    session_ids, inverse = distinct(origins.column("session")[selection])
    if not any(session_ids):
        return stop - row
    sessions = list(map(state.sessions.sessions.get, session_ids))
    intern = StringTableBuilder().intern
    principals = origins.map_strings("principal", intern, selection)
    owners = [
        intern(stored.principal) if stored else _UNKNOWN_SESSION if session_id else _NO_SESSION
        for session_id, stored in zip(session_ids, sessions, strict=True)
    ]
    floors = np.array([stored.floor if stored else 0 for stored in sessions])
    sequences = origins.column("sequence")[selection]
    first_sequences = np.zeros(len(session_ids), np.int64)
    count = count_in_sequence.run(
        inverse, sequences, principals, np.array(owners), floors, first_sequences
    )
    for index, (session, first) in enumerate(zip(sessions, first_sequences.tolist(), strict=True)):
        if (
            session is not None and 0 < first <= session.outcomes.max_sequence
        ):  # Reordered or retried.
            (rows,) = (inverse == index).nonzero()
            count = int(rows[session.outcomes.contains(sequences[rows])].min(initial=count))
    return count


@JitLoop
def count_in_sequence(
    sessions: Column,
    sequences: Column,
    principals: Column,
    owners: Column,
    floors: OutputColumn,
    first_sequences: OutputColumn,
) -> int:
    """Count the leading commands sent by their session's owner in increasing sequence.

    Increasing order ensures that no command is expired by an earlier one in the run. The last three
    arguments are indexed by session: `floors` is advanced in place, and `first_sequences` is an
    output.
    """
    for row in range(len(sessions)):
        session = sessions[row]
        if owners[session] == _NO_SESSION:
            continue
        if principals[row] != owners[session] or sequences[row] <= floors[session]:
            return row
        floors[session] = sequences[row]
        if first_sequences[session] == 0:
            first_sequences[session] = sequences[row]
    return len(sessions)
