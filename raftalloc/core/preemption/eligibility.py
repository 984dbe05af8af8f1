"""Tell which allocations can be preempted at all, in which order, and which must end together.

Two kinds of group end together. A gang cannot run below its minimum number of members. The halves
of a migration share one charge.

An allocation's subpriority and gang are part of its saved request, whose string ID is in the `wish`
column (0 for none). The `preempt_ms` column is a victim's deadline, and 0 before a notice.

Rows index the allocation table, and a mask has one element per row unless stated otherwise.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import HOUR_MS, Queued
from raftalloc.core.model.scheduling.grades import GRADES_PER_CLASS, victim_grade
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC, PlacementSpec
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.quota.model_usage import charged_columns
from raftalloc.core.state.allocations.table import ColumnName, Part
from raftalloc.core.state.root import State

EXEMPTING_COLUMNS: Final = ("protected", "reservation_id", "replacement", "replaces")
"""An allocation is not preemptible on its own if any of these is nonzero."""


def column(state: State, name: ColumnName) -> Column:
    """Return one column of the allocation table, up to its last used row."""
    table = state.allocations.table
    return table.columns[name][: table.high_water]


def grade(state: State, row: int) -> int:
    """Return an allocation's priority and subpriority as one number. Lower grades are preempted first."""
    get = state.allocations.get
    return victim_grade(get(row, "priority"), _saved_spec(state, get(row, "wish")))


def grades(state: State, rows: Column) -> Column:
    """Return the `victim_grade` of allocation rows, in any shape."""
    columns = state.allocations.table.columns
    saved = columns["wish"].take(rows)
    row_grades: Column = columns["priority"].take(rows).astype(np.int64) * GRADES_PER_CLASS
    if not np.count_nonzero(saved):  # Without a saved request, none has a subpriority.
        return row_grades + victim_grade(0, NO_PLACEMENT_SPEC)
    # The grade at priority 0 is the subpriority's part. Decode each saved request only once.
    saved_ids, indexes = distinct(saved.ravel())
    offsets = [
        victim_grade(0, _saved_spec(state, saved_id)) for saved_id in work.counted(saved_ids, 1)
    ]
    row_grades += np.array(offsets, np.int64)[indexes].reshape(rows.shape)
    return row_grades


def _saved_spec(state: State, saved_id: int) -> PlacementSpec:
    return decode_saved_request(state.strings.text(saved_id)).terms


def is_running(state: State) -> Mask:
    """Select the live allocations that have no preemption notice."""
    running: Mask = (column(state, "id") > 0) & (column(state, "preempt_ms") == 0)
    return running


def preemptible_from_ms(state: State, rows: Column | Mask | slice | list[int]) -> Column:
    """Return when the minimum run time of each allocation ends.

    Victim searches, their wake-ups and their explanations all read this, so they cannot disagree.
    """
    return column(state, "granted_ms")[rows] + state.queue.settings.min_run_ms


def is_old_enough(state: State, rows: Column | slice | list[int] = slice(None)) -> Mask:
    """Select, among `rows`, the allocations whose minimum run time is over."""
    return preemptible_from_ms(state, rows) <= state.now_ms


def is_preemptible(state: State, *, any_age: bool = False) -> Mask:
    """Select the running allocations that are not protected, reserved, migrating or too young.

    Too young means within the minimum run time, which `any_age` ignores.
    """
    mask = is_running(state)
    for name in EXEMPTING_COLUMNS:
        mask &= column(state, name) == 0
    if not any_age:
        mask &= is_old_enough(state)
    return mask


def is_row_preemptible(state: State, row: int) -> bool:
    """Return one element of `is_preemptible`, at any age, for a live allocation."""
    return not any(state.allocations.get(row, name) for name in ("preempt_ms", *EXEMPTING_COLUMNS))


def is_candidate(state: State, *, any_age: bool = False) -> Mask:
    """Select `is_preemptible`, and both halves of the migrations that can be preempted.

    A migration qualifies if neither half is exempt and its original is old enough. The older search in
    `rules1` does not use this. `any_age` ignores the minimum run time.
    """
    mask = is_preemptible(state, any_age=any_age)
    get = state.allocations.get
    for replacement in work.counted(np.flatnonzero(column(state, "replaces")).tolist(), 5):
        original = state.allocations.row(get(replacement, "replaces"))
        halves = [original, replacement]
        is_exempt = any(
            get(row, "protected") or get(row, "reservation_id") or get(row, "preempt_ms")
            for row in halves
        )
        mask[halves] = not is_exempt and (any_age or is_old_enough(state, [original]).item())
    return mask


def is_request_candidate(state: State, *, any_age: bool = False) -> Mask:
    """Select `is_candidate`, and the unnamed draws that also hold kinds from the fleet.

    Sharing a reservation does not protect those kinds. Such a victim frees only them (`freed_parts`).
    """
    mask = is_candidate(state, any_age=any_age)
    allocations = state.allocations
    for reservation_id, draws in work.counted(allocations.by_reservation.items(), 1):
        reservation = state.reservations.by_id[reservation_id]
        if not (reservation.unreserved and reservation.event.shared_with):
            continue
        work.spend(50 + len(draws) // 10)
        rows = np.fromiter(draws, np.int64)
        is_allowed = column(state, "shared_draw")[rows] != 0
        for name in ("preempt_ms", "protected", "replacement", "replaces"):
            is_allowed &= allocations.table.columns[name][rows] == 0
        if not any_age:
            is_allowed &= is_old_enough(state, rows)
        owners, kinds, *_ = allocations.all_parts(rows[is_allowed])
        reserved = [state.kinds.column(kind) for kind in reservation.remaining]
        mask[owners[np.isin(kinds, reserved, invert=True)]] = True
    return mask


def freed_parts(state: State, row: int) -> list[Part]:
    """Return what a victim frees for others. A draw returns the rest to its reservation."""
    if state.allocations.get(row, "reservation_id"):
        return state.unreserved_parts(row)
    return state.supplied_parts(row)


def with_other_half(state: State, row: int) -> list[int]:
    """Return an allocation's row and, if it is part of a migration, that of the other half."""
    allocations = state.allocations
    other_id = allocations.get(row, "replacement") or allocations.get(row, "replaces")
    other = allocations.row(other_id) if other_id else -1
    return [row] if other < 0 else [row, other]


def in_victim_order(state: State, rows: Column) -> Column:
    """Sort allocation rows by lowest grade, then latest grant, then highest ID."""
    columns = state.allocations.table.columns
    # `lexsort` sorts by the last key first.
    keys = (-columns["id"][rows], -columns["granted_ms"][rows], grades(state, rows))
    ordered: Column = rows[np.lexsort(keys)]
    return ordered


def hourly_victim_counts(state: State) -> dict[str, int]:
    """Return the number of victims in the current hour, by agent type."""
    # Hours are fixed periods. Each agent type keeps one count, which is stale once its hour is over.
    hour = state.now_ms // HOUR_MS
    return {
        agent_type: count
        for agent_type, (counted_hour, count) in state.preemptions.items()
        if counted_hour == hour
    }


def is_under_hourly_cap(state: State) -> Mask:
    """Select the allocations whose agent type may lose more allocations this hour."""
    cap = state.queue.settings.per_hour  # 0 means no cap.
    counts = hourly_victim_counts(state)
    capped = [state.strings.find(name) for name, count in counts.items() if 0 < cap <= count]
    if not capped:
        return np.ones(state.allocations.table.high_water, np.bool_)
    return np.isin(column(state, "agent_type"), capped, invert=True)


def may_exceed_hourly_cap(state: State, queued: Queued) -> bool:
    """Return whether the hourly cap only guides a request's choice of victims."""
    return queued.priority == CRITICAL and state.rules.uncapped_critical


def hourly_cap_allows(state: State, queued: Queued) -> Mask:
    """Select the allocations that the hourly cap does not protect from a request."""
    return is_under_hourly_cap(state) | may_exceed_hourly_cap(state, queued)


def holders_of(state: State, rows: Column, kind: int) -> Column:
    """Return those of the allocation `rows` that hold the kind in column `kind`."""
    owners, kinds, _ = charged_columns(state, rows)
    holders: Column = owners[kinds == kind]
    return holders


@dataclass(frozen=True, slots=True, eq=False)
class Gang:
    """The allocation rows of a gang, in victim order. It cannot run with fewer than `minimum` of them."""

    rows: list[int]
    minimum: int


class Gangs:
    """The gangs among some allocations, by default the running ones."""

    def __init__(self, state: State, among: Mask | None = None) -> None:
        self._state = state
        self._among = among

    def any(self) -> bool:
        return bool(self._by_saved_request)

    def of(self, row: int) -> Gang | None:
        """Return an allocation's gang, if it has one."""
        saved_request = self._state.allocations.get(row, "wish")
        return self._by_saved_request.get(saved_request) if saved_request else None

    @cached_property
    def sizes(self) -> Column:
        """For each allocation row, how many allocations end if it alone is chosen.

        That is the whole gang if it is at its minimum, and otherwise 1. Migrations are not considered.
        """
        sizes = np.ones(self._state.allocations.table.high_water, np.int64)
        for gang in self._by_saved_request.values():
            if len(gang.rows) <= gang.minimum:
                sizes[gang.rows] = len(gang.rows)
        return sizes

    def with_stranded(self, victims: Iterable[int]) -> list[int]:
        """Return the victims, then the other members of gangs that they leave too small.

        For example, in a gang of 4 with a minimum of 3, one victim ends alone but two end all four.
        """
        ending = dict.fromkeys(victims)
        for gang in dict.fromkeys(map(self.of, ending)):
            if gang is None:
                continue
            survivors = sum(row not in ending for row in gang.rows)
            if survivors < gang.minimum:
                ending.update(dict.fromkeys(gang.rows))
        return list(ending)

    @cached_property
    def _by_saved_request(self) -> dict[int, Gang]:
        """Index the gangs by the string ID of a saved request, which includes the gang's ID.

        A gang whose members differ has a saved request for each role.
        """
        state = self._state
        among = is_running(state) if self._among is None else self._among
        saved = column(state, "wish")
        rows = np.flatnonzero(among & (saved != 0))
        roles_by_gang: dict[tuple[int, int], list[Column]] = {}
        for group in work.counted(_group_by(rows, saved)):
            request = decode_saved_request(state.strings.text(saved.item(group[0])))
            if request.gang_min:  # It is 0 outside a gang.
                roles_by_gang.setdefault((request.gang_id, request.gang_min), []).append(group)
        gangs = {}
        for (_, minimum), roles in work.counted(roles_by_gang.items()):
            members = np.concatenate(roles)
            # A migrating member has two rows, so each raises the minimum number of rows by one.
            migrating = int(np.count_nonzero(column(state, "replaces")[members]))
            gang = Gang(in_victim_order(state, members).tolist(), minimum + migrating)
            for role_rows in roles:
                gangs[saved.item(role_rows[0])] = gang
        return gangs


def _group_by(rows: Column, keys: Column) -> list[Column]:
    """Split rows into groups that have the same value of `keys[row]`."""
    if not len(rows):
        return []
    rows = rows[np.argsort(keys[rows], kind="stable")]
    boundaries = np.flatnonzero(np.diff(keys[rows])) + 1
    return np.split(rows, boundaries)
