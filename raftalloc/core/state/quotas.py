"""The quota tree: limits on the concurrent usage of agent types and groups of them.

Each quota has a name, a parent, a fair-share weight and optional limits per kind. A request is
charged to the quota named after its agent type and to every ancestor, and must fit all of them.
`root` covers the whole fleet. Unconfigured agent types get implicit quotas under `default`. Depth
is limited only by `QUOTA_DEPTH_MAX`.

Arrays are (rows, kinds) int64, with `NO_LIMIT` for unset limits. Lowering a limit can leave usage
above it, which blocks new grants until usage falls.

An optional `QuotaSpec` adds borrowing (`lending`), per-agent limits (`agent_usage`), allocation
count limits and soft enforcement, at no cost to trees without one. A quota's version is the log
index of its last change, or 0 if it is implicit or unversioned.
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
"""Maximum quotas. Includes implicit ones, to bound the cost of unknown agent types."""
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
    """The quota tree. Lists are indexed by row; an unused row has an empty name."""

    def __init__(self) -> None:
        """Create `root` (row 0) and `default` (row 1)."""
        self.names: list[str] = []
        self.parents = array("q")
        self.implicit: list[bool] = []
        self.allocations = array("q")
        self.children: list[int] = []
        # Child rows by parent row. Leaves have no entry.
        self.below: dict[int, dict[int, None]] = {}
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
        # Derived: whether settings have changed since the last check for exceeded quotas.
        self.unchecked = False
        self.version = 0
        self._rows: dict[str, int] = {}
        self._places: dict[tuple[int, int], list[int]] = {}
        self._look_at_cells()
        self.add(ROOT, -1, implicit=False)
        self.add(DEFAULT, 0, implicit=False)

    # Queries.

    def row(self, name: str) -> int:
        """Return a quota's row, or -1."""
        return self._rows.get(name, -1)

    def charged_row(self, agent_type: str) -> int:
        """Return the row of an agent type's quota, falling back to `default`."""
        return self._rows.get(agent_type, self._rows[DEFAULT])

    def chain(self, row: int) -> Iterator[int]:
        """Yield a row and its ancestors, ending with the root."""
        while row >= 0:
            yield row
            row = self.parents[row]

    def is_below(self, row: int, above: int) -> bool:
        """Return whether `row` is `ancestor` or one of its descendants."""
        return above in self.chain(row)

    def refuses_unknown(self) -> bool:
        """Return whether agent types without a configured quota are rejected."""
        return self.allowances.get(self._rows[DEFAULT], NO_ALLOWANCE).refuse_unknown

    def free(self, row: int, kind: int) -> int:
        """Return limit - used - held, which is very large if there is no limit."""
        return self.limit.item(row, kind) - self.taken(row, kind)

    def limits_of(self, row: int) -> dict[int, int]:
        """Return the limits in effect by column, omitting unlimited kinds."""
        limited = np.flatnonzero(self.limit[row] != NO_LIMIT)
        return {kind: int(self.limit[row, kind]) for kind in limited.tolist()}

    def as_set(self, row: int) -> AsSet:
        """Return a quota's limits and weight before adjustments."""
        found = self.adjustments.as_set.get(row)
        return found or AsSet(self.limits_of(row), self.weights[row])

    def taken(self, row: int, kind: int) -> int:
        """Return used + held for one quota and kind."""
        return self.used.item(row, kind) + self.held.item(row, kind)

    def all_taken(self) -> dict[int, dict[int, int]]:
        """Return the nonzero values of used + held, by row and kind."""
        found: dict[int, dict[int, int]] = {}
        taken = self.used + self.held
        for row, kind in np.argwhere(taken).tolist():
            found.setdefault(row, {})[kind] = taken.item(row, kind)
        return found

    def resets_ms(self) -> int:
        """Return the time of the next usage history reset, or 0 if none is needed."""
        if not self.past.ends_ms:
            return 0
        top = self._rows[ROOT]
        is_used = self.used[top].any() or self.held[top].any()
        return self.past.ends_ms if is_used or any(self.past.gaps.get(top, {}).values()) else 0

    def rows_in_order(self) -> list[int]:
        """Return the occupied rows in creation order."""
        return list(self._rows.values())

    def count(self) -> int:
        """Return the number of quotas, including implicit ones."""
        return len(self._rows)

    # Mutations, called only by `evolve` and snapshot restore.

    def add(self, name: str, parent: int, *, implicit: bool) -> int:
        """Add a quota without limits and return its row."""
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
        """Set a quota's parent and limits. The subtree's usage moves to the new ancestors."""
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
        """Replace a quota's limits. Omitted kinds are unlimited."""
        self.limit[row] = NO_LIMIT
        for kind, amount in limits.items():
            self.limit[row, kind] = amount

    def allow(
        self, row: int, allowance: Allowance, columns_of: Callable[[Vector], dict[int, int]]
    ) -> None:
        """Replace a quota's spec. `to_columns` converts a vector to amounts by column."""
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
                self.lending.load[:] = self.used + self.held  # No quota is private yet.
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
        """Set the effective nominal quota and borrowing limit, with the spec's lending limit."""
        allowance = self.allowances.get(row, NO_ALLOWANCE)
        self.lending.rule(
            list(self.chain(row)),
            nominal,
            {} if allowance.soft else borrowing,
            columns_of(allowance.lending),
        )

    def change_version(self, row: int, version: int) -> None:
        """Record a change's version (0 if unversioned). Pass row -1 for a deletion."""
        self.version = max(self.version, version)
        if row >= 0:
            _keep(self.versions, row, version, kept=version > 0)

    def overrun(self, row: int, deadline_ms: int) -> None:
        """Set the time when a quota's excess usage is preempted, or clear it with 0."""
        _keep(self.overruns, row, deadline_ms, kept=deadline_ms > 0)

    def deadline_ms(self, name: str, *, burst: bool) -> int:
        """Return the overrun deadline or, with `burst`, the burst's end or recharge; 0 if none."""
        row = self.row(name)
        if not burst:
            return self.overruns.get(row, 0)
        return self.bursts[row].until_ms or self.bursts[row].full_ms if row in self.bursts else 0

    def remove(self, row: int) -> None:
        """Remove a quota that has no allocations or children."""
        assert not self.allocations[row], "cannot remove a quota that has allocations"
        assert not self.children[row], "cannot remove a quota that has children"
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
        """Add signed deltas to the used and held amounts of a quota and its ancestors."""
        places = self._places.get((row, kind))
        if places is None:
            width = self.used.shape[1]
            places = self._places[row, kind] = [above * width + kind for above in self.chain(row)]
        if used:
            _add(self._used_cells, places, used)
            assert self._used_cells[places[0]] >= 0, "negative quota usage"
        if held:
            _add(self._held_cells, places, held)
            assert self._held_cells[places[0]] >= 0, "negative held quota"
        if self.lending.ruled and used + held:
            self.lending.charge(self.chain(row), kind, used + held)
        if self.past.on and used + held:
            self.past.charge(self.chain(row), kind, used + held)
            self.renew_past()

    def renew_past(self) -> None:
        """Rescale the usage history if its weights have grown too large. Call after a charge."""
        if self.past.is_old():
            self.remember(self.past.half_life_ms, self.past.reset)

    def remember(self, half_life_ms: int, reset: int) -> None:
        """Track historical usage with this half-life or reset period; see `usage_history`."""
        self.past.begin(half_life_ms, reset, self.all_taken(), self.parents)

    def count_allocation(self, row: int, by: int) -> None:
        """Add `delta` to the allocation count of a quota and its ancestors."""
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
        """Load the tree structure from a snapshot. The caller restores limits and usage."""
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
        """Create flat memoryviews of `used` and `held`, which are faster for scalar updates."""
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
    if kept:
        table[row] = value
    else:
        table.pop(row, None)
