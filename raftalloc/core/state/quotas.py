"""The quota tree: limits on what an agent type, and every group above it, may hold at once.

A quota node has a name, a parent, a weight (of its share: `fairness`), a limit per kind (absent: none) and what is
used and held below it. A request
is charged at the node called by its agent type and at every ancestor in one step; it fits if it fits at each of
them. `root` is the whole fleet; `default` is the parent of agent types that nobody set a quota for (implicit
nodes). Depth is bounded only by QUOTA_DEPTH_MAX; the code does not care.

Arrays are (rows, kinds) int64; NO_LIMIT stands where nothing is set. Usage may stand above a limit that was lowered
under it: then nothing more fits there until it has fallen.

Beyond limits a node may have an ALLOWANCE (`allowance`): own quota that is lent and borrowed (`lending`), limits per
agent (`holders`), numbers of allocations, soft enforcement. Trees without allowances pay nothing for them. A VERSION is
the index at which a node was last changed, 0 for a node that was set before there were versions, or by a request.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Mapping
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.adjustments import Adjustments, AsSet
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import NO_ALLOWANCE, NO_COUNT, Allowance, QuotaBurst
from raftalloc.core.state.agent_usage import Holders
from raftalloc.core.state.lending import NO_LIMIT, Lending
from raftalloc.core.state.usage_history import Past

ROOT = "root"
DEFAULT = "default"
QUOTA_DEPTH_MAX = 32
QUOTAS_MAX = 1 << 16
"""Quota nodes, implicit ones included: bounds what unknown agent types can cost."""
Kept = TypeVar("Kept")
_ROWS_MIN = 16
_KINDS_MIN = 16
__all__ = [
    "DEFAULT",
    "NO_LIMIT",
    "QUOTAS_MAX",
    "QUOTA_DEPTH_MAX",
    "ROOT",
    "Quotas",
]


class Quotas:
    """Quota nodes by name. Lists are indexed by row; a free row has name ''."""

    def __init__(self) -> None:
        """Start with root (row 0) and default (row 1)."""
        self.names: list[str] = []
        self.parents = array("q")
        self.implicit: list[bool] = []
        self.allocations = array("q")
        self.children: list[int] = []
        self.below: dict[
            int, dict[int, None]
        ] = {}  # rows by their parent's, only of those that have any
        self.weights: list[int] = []
        self.free_rows: list[int] = []
        self.limit = np.full((_ROWS_MIN, _KINDS_MIN), NO_LIMIT, np.int64)
        self.used = np.zeros((_ROWS_MIN, _KINDS_MIN), np.int64)
        self.held = np.zeros((_ROWS_MIN, _KINDS_MIN), np.int64)
        self.lending = Lending(_ROWS_MIN, _KINDS_MIN)
        self.holders = Holders()
        self.past = Past()
        self.allowances: dict[int, Allowance] = {}
        self.soft: dict[int, None] = {}
        self.allocations_max: dict[int, int] = {}
        self.versions: dict[int, int] = {}
        self.overruns: dict[int, int] = {}
        self.bursts: dict[int, QuotaBurst] = {}
        self.bursting: dict[int, None] = {}
        self.adjustments = Adjustments()
        # Whether rules have changed since it was last looked who holds more than they allow; derived.
        self.unchecked = False
        self.version = 0
        self._rows: dict[str, int] = {}
        self._places: dict[tuple[int, int], list[int]] = {}
        self._look_at_cells()
        self.add(ROOT, -1, implicit=False)
        self.add(DEFAULT, 0, implicit=False)

    # -- reading -------------------------------------------------------------------------------------------------------

    def row(self, name: str) -> int:
        """The row of a quota node, or -1."""
        return self._rows.get(name, -1)

    def charged_row(self, agent_type: str) -> int:
        """Where a request of this type is checked: its own node, or `default` where it has none yet."""
        return self._rows.get(agent_type, self._rows[DEFAULT])

    def chain(self, row: int) -> Iterator[int]:
        """The row and its ancestors, up to root."""
        while row >= 0:
            yield row
            row = self.parents[row]

    def is_below(self, row: int, above: int) -> bool:
        """Whether `row` is `above` or stands under it."""
        return above in self.chain(row)

    def refuses_unknown(self) -> bool:
        """Whether agent types that nobody set a quota for are refused."""
        return self.allowances.get(self._rows[DEFAULT], NO_ALLOWANCE).refuse_unknown

    def free(self, row: int, kind: int) -> int:
        """Limit - used - held of one node; a huge number where there is no limit."""
        return self.limit.item(row, kind) - self.taken(row, kind)

    def limits_of(self, row: int) -> dict[int, int]:
        """The limits that are set, by column."""
        limited = np.flatnonzero(self.limit[row] != NO_LIMIT)
        return {kind: int(self.limit[row, kind]) for kind in limited.tolist()}

    def as_set(self, row: int) -> AsSet:
        """Limits and weight as somebody set them, whatever adjusts them now."""
        found = self.adjustments.as_set.get(row)
        return found or AsSet(self.limits_of(row), self.weights[row])

    def taken(self, row: int, kind: int) -> int:
        """Used and held of one node."""
        return self.used.item(row, kind) + self.held.item(row, kind)

    def all_taken(self) -> dict[int, dict[int, int]]:
        """What is used and held, by row and kind, without zeros."""
        found: dict[int, dict[int, int]] = {}
        taken = self.used + self.held
        for row, kind in np.argwhere(taken).tolist():
            found.setdefault(row, {})[kind] = taken.item(row, kind)
        return found

    def resets_ms(self) -> int:
        """When past use is counted anew; 0: never, as long as nothing is used."""
        if not self.past.ends_ms:
            return 0
        top = self._rows[ROOT]
        is_used = self.used[top].any() or self.held[top].any()
        return self.past.ends_ms if is_used or any(self.past.gaps.get(top, {}).values()) else 0

    def rows_in_order(self) -> list[int]:
        """Rows in use, in the order in which they were made known."""
        return list(self._rows.values())

    def count(self) -> int:
        """Nodes, implicit ones included."""
        return len(self._rows)

    # -- writing: only `evolve` calls these
    # ------------------------------------------------------------------------------

    def add(self, name: str, parent: int, *, implicit: bool) -> int:
        """A node without limits."""
        if self.free_rows:
            row = self.free_rows.pop()
        else:
            row = len(self.names)
            self.names.append("")
            self.parents.append(-1)
            self.implicit.append(False)
            self.allocations.append(0)
            self.children.append(0)
            self.weights.append(WEIGHT_ONE)
        self.make_room(len(self.names), self.limit.shape[1])
        self.names[row], self.parents[row], self.implicit[row] = name, parent, implicit
        self._rows[name] = row
        if parent >= 0:
            self._hang(row, parent)
        return row

    def set(self, row: int, parent: int, limits: Mapping[int, int], *, implicit: bool) -> None:
        """New limits and parent; what is charged below the node moves with it."""
        old_parent = self.parents[row]
        if parent != old_parent:
            self._charge_above(old_parent, row, -1)
            self.lending.hang(row, list(self.chain(old_parent)), -1)
            self.past.hang(row, self.chain(old_parent), -1)
            self.parents[row] = parent
            self._charge_above(parent, row, +1)
            self.lending.hang(row, list(self.chain(parent)), +1)
            self.past.hang(row, self.chain(parent), +1)
            self._unhang(row, old_parent)
            self._hang(row, parent)
        self.implicit[row] = implicit
        self.set_limits(row, limits)

    def set_limits(self, row: int, limits: Mapping[int, int]) -> None:
        """Replace the limits; a kind that is not named is not limited."""
        self.limit[row] = NO_LIMIT
        for kind, amount in limits.items():
            self.limit[row, kind] = amount

    def allow(
        self, row: int, allowance: Allowance, columns_of: Callable[[Vector], dict[int, int]]
    ) -> None:
        """Replace what a node allows beyond its limits. columns_of: amounts by column for amounts by kind."""
        if allowance == self.allowances.get(row, NO_ALLOWANCE):
            return
        self.allowances[row] = allowance
        if allowance == NO_ALLOWANCE:
            del self.allowances[row]
        _keep(self.soft, row, None, kept=allowance.soft)
        _keep(self.bursting, row, None, kept=allowance.burst > 0)
        most = allowance.allocations_max
        _keep(self.allocations_max, row, most, kept=most != NO_COUNT)
        self.holders.rule(row, columns_of(allowance.agent_limits), allowance.agent_allocations_max)
        self.adjustments.replace(row, allowance.adjustments)
        ruled = bool(allowance.nominal or allowance.borrowing or allowance.lending)
        if ruled or row in self.lending.ruled:
            if not self.lending.active:
                self.lending.load[:] = self.used + self.held  # nothing is private without a rule
            self.lend(
                row, columns_of(allowance.nominal), columns_of(allowance.borrowing), columns_of
            )
            self.lending.note(row, has_rules=ruled)
        self.lending.open_root = self._rows[ROOT] in self.soft

    def lend(
        self,
        row: int,
        nominal: Mapping[int, int],
        borrowing: Mapping[int, int],
        columns_of: Callable[[Vector], dict[int, int]],
    ) -> None:
        """Let a node have so much of its own, and go so far beyond it; what it lends is as its allowance says."""
        allowance = self.allowances.get(row, NO_ALLOWANCE)
        self.lending.rule(
            list(self.chain(row)),
            nominal,
            {} if allowance.soft else borrowing,
            columns_of(allowance.lending),
        )

    def change_version(self, row: int, version: int) -> None:
        """A node was changed at an index; row -1: it is gone; version 0: before there were versions."""
        self.version = max(self.version, version)
        if row >= 0:
            _keep(self.versions, row, version, kept=version > 0)

    def overrun(self, row: int, deadline_ms: int) -> None:
        """It holds more than its rules allow, and from a time on some of that is ended; 0: it does not."""
        _keep(self.overruns, row, deadline_ms, kept=deadline_ms > 0)

    def deadline_ms(self, name: str, *, burst: bool) -> int:
        """When the burst of a node ends, or is whole again, or the grace of who holds too much; 0: there is none."""
        row = self.row(name)
        if not burst:
            return self.overruns.get(row, 0)
        return self.bursts[row].until_ms or self.bursts[row].full_ms if row in self.bursts else 0

    def remove(self, row: int) -> None:
        """Forget a node that nothing is charged to and nothing stands under."""
        assert not self.allocations[row], "a quota in use was removed"
        assert not self.children[row], "a quota with children was removed"
        self.allow(row, NO_ALLOWANCE, lambda _: {})
        self.lending.forget(row)
        self.past.forget(row)
        for table in (self.versions, self.overruns, self.bursts, self.adjustments.as_set):
            table.pop(row, None)
        self._unhang(row, self.parents[row])
        del self._rows[self.names[row]]
        self.names[row], self.parents[row], self.implicit[row] = "", -1, False
        self.weights[row] = WEIGHT_ONE
        self.limit[row], self.used[row], self.held[row] = NO_LIMIT, 0, 0
        self.free_rows.append(row)

    def change(self, row: int, kind: int, *, used: int = 0, held: int = 0) -> None:
        """Charge a node and all its ancestors with one kind."""
        places = self._places.get((row, kind))
        if places is None:
            width = self.used.shape[1]
            places = self._places[row, kind] = [above * width + kind for above in self.chain(row)]
        if used:
            _add(self._used_cells, places, used)
            assert self._used_cells[places[0]] >= 0, "a quota was given back more than was charged"
        if held:
            _add(self._held_cells, places, held)
            assert self._held_cells[places[0]] >= 0, "a quota was drawn more than was held"
        if self.lending.ruled and used + held:
            self.lending.charge(self.chain(row), kind, used + held)
        if self.past.on and used + held:
            self.past.charge(self.chain(row), kind, used + held)
            self.renew_past()

    def renew_past(self) -> None:
        """After a charge: let weights begin anew where they have grown long."""
        if self.past.is_old():
            self.remember(self.past.half_life_ms, self.past.reset)

    def remember(self, half_life_ms: int, reset: int) -> None:
        """What is used counts by this half-life or reset from now on; see `past`."""
        self.past.begin(half_life_ms, reset, self.all_taken(), self.parents)

    def count_allocation(self, row: int, by: int) -> None:
        """One allocation more or less, here and above."""
        for above in self.chain(row):
            self.allocations[above] += by

    def make_room(self, rows: int, kinds: int) -> None:
        """Grow by doubling until (rows, kinds) fit."""
        have_rows, have_kinds = self.limit.shape
        new_rows, new_kinds = have_rows, have_kinds
        while new_rows < rows:
            new_rows *= 2
        while new_kinds < kinds:
            new_kinds *= 2
        if (new_rows, new_kinds) == (have_rows, have_kinds):
            return
        for name, fill in (("limit", NO_LIMIT), ("used", 0), ("held", 0)):
            grown: NDArray[np.int64] = np.full((new_rows, new_kinds), fill, np.int64)
            grown[:have_rows, :have_kinds] = getattr(self, name)
            setattr(self, name, grown)
        self._look_at_cells()
        self.lending.make_room(new_rows, new_kinds)

    def restore(
        self,
        names: list[str],
        parents: list[int],
        implicit: list[bool],
        order: list[int],
        free_rows: list[int],
        weights: list[int],
    ) -> None:
        """Take the shape of the tree from a snapshot; limits and use are set by the caller."""
        count = len(names)
        self.names, self.parents, self.implicit = list(names), array("q", parents), list(implicit)
        self.allocations, self.children = array("q", bytes(8 * count)), [0] * count
        self.free_rows, self.weights = list(free_rows), list(weights)
        self._rows = {names[row]: row for row in order}
        self.below = {}
        for row in order:
            if parents[row] >= 0:
                self._hang(row, parents[row])
        self.make_room(count, self.limit.shape[1])

    def _look_at_cells(self) -> None:
        """`used` and `held` cell by cell: to change a few of them so takes half as long as by row and column."""
        self._used_cells = self.used.reshape(-1).data
        self._held_cells = self.held.reshape(-1).data
        self._places.clear()

    def _hang(self, row: int, parent: int) -> None:
        self._places.clear()
        self.children[parent] += 1
        self.below.setdefault(parent, {})[row] = None

    def _unhang(self, row: int, parent: int) -> None:
        self._places.clear()
        self.children[parent] -= 1
        del self.below[parent][row]
        if not self.below[parent]:
            del self.below[parent]

    def _charge_above(self, parent: int, row: int, sign: int) -> None:
        for above in self.chain(parent):
            self.used[above] += sign * self.used[row]
            self.held[above] += sign * self.held[row]
            self.allocations[above] += sign * self.allocations[row]


def _add(cells: memoryview, places: list[int], amount: int) -> None:
    for place in places:
        cells[place] += amount


def _keep(table: dict[int, Kept], row: int, value: Kept, *, kept: bool) -> None:
    """Keep a value for a row, or nothing."""
    if kept:
        table[row] = value
    else:
        table.pop(row, None)
