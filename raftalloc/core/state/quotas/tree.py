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

from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import repeat

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.adjustments import Adjustments, ConfiguredValues
from raftalloc.core.model.quotas.quota_spec import (
    NO_COUNT_LIMIT,
    NO_QUOTA_SPEC,
    QuotaBurst,
    QuotaSpec,
)
from raftalloc.core.state.quotas.agent_usage import AgentUsageTracker
from raftalloc.core.state.quotas.lending import NO_LIMIT, Lending, resized
from raftalloc.core.state.quotas.lineage import Lineage
from raftalloc.core.state.quotas.usage_history import UsageHistory

ROOT = "root"
DEFAULT = "default"
QUOTA_DEPTH_MAX = 32
QUOTAS_MAX = 1 << 16
"""The table size at which no implicit quota is created, and the maximum of configured quotas."""
NOT_IMPLICIT = (1 << 63) - 1
"""The `last_used_ms` of configured quotas and free rows, which are never collected."""
_ROWS_MIN = 16
_KINDS_MIN = 16
__all__ = [
    "DEFAULT",
    "NOT_IMPLICIT",
    "NO_LIMIT",
    "QUOTAS_MAX",
    "QUOTA_DEPTH_MAX",
    "ROOT",
    "Quotas",
]


class Quotas:
    """The quota tree. Lists and arrays are indexed by row; a free row has an empty name.

    Attributes:
        implicit: Whether each quota was created on demand for an unconfigured agent type. Such quotas
            are deleted once idle; see `quota.collection`.
        last_used_ms: When each implicit quota was created or its work last ended.
        is_collecting: Whether the latest log entry collected quotas.
        was_collecting: Whether the entry before it did. If so, the search for idle quotas continues
            without waiting for its next interval.
        allocations: The number of active allocations in each subtree.
        child_rows: The children of each quota that has any.
        used: The amounts allocated in each subtree.
        held: The amounts that open reservations in each subtree have not yet allocated.
        specs: The specs that differ from the default. The next six attributes index them.
        soft: The quotas whose violations are recorded instead of rejected.
        nominal_shares: The quotas whose nominal quota is a share of their parent's.
        burstable: The quotas that may exceed their limits for a time.
        timed: The quotas with a default or a maximum duration.
        model_lists: The patterns of the quotas that allow only some models.
        allocations_max: The limits on the number of allocations.
        bursts: The state of each burst that is running or recharging.
        adjustments: The rules that change limits and weights automatically. `limit` and `weights`
            hold the adjusted values.
        sum_columns: Derived: the column of the sum that a limit on each kind also covers.
        implied_sums: Derived: the sums that each quota limits only for that reason.
        versions: The version of each quota, if nonzero.
        overruns: The time at which each quota whose usage is above its limits begins to preempt.
        needs_overrun_check: Derived: whether a quota may have become exceeded since the last check.
        version: The highest version of any change, including deletions.
    """

    def __init__(self) -> None:
        """Create `root` (row 0) and `default` (row 1)."""
        self.names: list[str] = []
        self.parents = array("q")
        self.implicit: list[bool] = []
        self.implicit_count = 0
        self.last_used_ms = array("q")
        self.is_collecting = False
        self.was_collecting = False
        self.allocations = array("q")
        self.child_counts: list[int] = []
        self.child_rows: dict[int, dict[int, None]] = {}
        self.weights: list[int] = []
        self.free_rows: list[int] = []
        self.limit = np.full((_ROWS_MIN, _KINDS_MIN), NO_LIMIT, np.int64)
        self.used = np.zeros((_ROWS_MIN, _KINDS_MIN), np.int64)
        self.held = np.zeros((_ROWS_MIN, _KINDS_MIN), np.int64)
        self.lending = Lending(_ROWS_MIN, _KINDS_MIN)
        self.agent_usage = AgentUsageTracker()
        self.history = UsageHistory()
        self.lineage = Lineage()
        self.specs: dict[int, QuotaSpec] = {}
        self.soft: dict[int, None] = {}
        self.nominal_shares: dict[int, None] = {}
        self.allocations_max: dict[int, int] = {}
        self.sum_columns: dict[int, int] = {}
        self.implied_sums: dict[int, list[int]] = {}
        self.versions: dict[int, int] = {}
        self.overruns: dict[int, int] = {}
        self.bursts: dict[int, QuotaBurst] = {}
        self.burstable: dict[int, None] = {}
        self.timed: dict[int, None] = {}
        self.model_lists: dict[int, tuple[str, ...]] = {}
        self.adjustments = Adjustments()
        self.needs_overrun_check = False
        self.version = 0
        self._rows: dict[str, int] = {}
        self._chains: dict[int, tuple[int, ...]] = {}
        self._bounded_chains: dict[int, tuple[int, ...]] = {}
        # By (row, kind): the positions of a quota and its ancestors in the flattened arrays.
        self._chain_offsets: dict[tuple[int, int], list[int]] = {}
        self._rebind_views()
        self.add(ROOT, parent=-1, implicit=False)
        self.add(DEFAULT, parent=0, implicit=False)

    # Queries.

    def rows_of(self, names: Iterable[str]) -> list[int]:
        """Return `row` for each name."""
        return list(map(self._rows.get, names, repeat(-1)))

    def row(self, name: str) -> int:
        """Return a quota's row, or -1."""
        return self._rows.get(name, -1)

    def charged_row(self, agent_type: str) -> int:
        """Return the row of an agent type's quota, falling back to `default`."""
        return self._rows.get(agent_type, self._rows[DEFAULT])

    def parent_name(self, name: str) -> str:
        """Return the name of a quota's parent, or an empty string for the root or an unknown name."""
        row = self.row(name)
        return self.names[self.parents[row]] if row > 0 else ""

    def chain(self, row: int) -> tuple[int, ...]:
        """Return a row and its ancestors, ending with the root."""
        chain = self._chains.get(row)
        if chain is None:
            chain = self._chains[row] = (row, *self.chain(self.parents[row])) if row >= 0 else ()
        return chain

    def bounded_chain(self, row: int) -> tuple[int, ...]:
        """Return the part of `chain` that `is_bounded`."""
        bounded = self._bounded_chains.get(row)
        if bounded is None:
            bounded = self._bounded_chains[row] = tuple(filter(self.is_bounded, self.chain(row)))
        return bounded

    def is_bounded(self, row: int) -> bool:
        """Return whether a quota has a limit, or a spec, which may hold further rules."""
        # On a short row, `argmin` is much faster than `min`.
        return row in self.specs or self.limit.item(row, self.limit[row].argmin()) < NO_LIMIT

    def in_subtree(self, row: int, ancestor: int) -> bool:
        """Return whether `row` is `ancestor` or one of its descendants."""
        return ancestor in self.chain(row)

    def rejects_unknown(self) -> bool:
        """Return whether agent types without a configured quota are rejected."""
        return self.specs.get(self._rows[DEFAULT], NO_QUOTA_SPEC).refuse_unknown

    def rejects_type(self, agent_type: str) -> bool:
        """Return whether an agent type is rejected because it has no configured quota."""
        if not (self.specs and self.rejects_unknown()):
            return False
        row = self.row(agent_type)
        return row < 0 or bool(self.implicit[row])

    def free(self, row: int, kind: int) -> int:
        """Return limit - used - held, which is very large if there is no limit."""
        return self.limit.item(row, kind) - self.charged(row, kind)

    def exceeds_hard_limit(self, rows: Sequence[int]) -> Mask:
        """Return which of some quotas are charged beyond a hard limit of any kind."""
        index = np.array(rows, np.int64)
        is_exceeded = self.used[index] + self.held[index] > self.limit[index]
        is_hard = np.isin(index, list(self.soft), invert=True)
        mask: Mask = is_exceeded.any(axis=1) & is_hard
        return mask

    def effective_limits(self, row: int) -> dict[int, int]:
        """Return the limits in effect by column, omitting unlimited kinds."""
        limited = np.flatnonzero(self.limit[row] != NO_LIMIT)
        return {kind: int(self.limit[row, kind]) for kind in limited.tolist()}

    def named_limits(self, row: int) -> dict[int, int]:
        """Return `effective_limits` without the sums that they imply."""
        limits = self.effective_limits(row)
        for column in self.implied_sums.get(row, ()):
            del limits[column]
        return limits

    def configured_values(self, row: int) -> ConfiguredValues:
        """Return a quota's limits and weight before adjustments."""
        unadjusted = self.adjustments.configured.get(row)
        return unadjusted or ConfiguredValues(self.named_limits(row), self.weights[row])

    def charged(self, row: int, kind: int) -> int:
        """Return used + held for one quota and kind."""
        return self.used.item(row, kind) + self.held.item(row, kind)

    def all_charged(self) -> dict[int, dict[int, int]]:
        """Return the nonzero values of used + held, by row and kind."""
        amounts: dict[int, dict[int, int]] = {}
        charged = self.used + self.held
        for row, kind in np.argwhere(charged).tolist():
            amounts.setdefault(row, {})[kind] = charged.item(row, kind)
        return amounts

    def history_reset_ms(self) -> int:
        """Return the time of the next usage history reset, or 0 if none is needed."""
        if not self.history.ends_ms:
            return 0
        # The root sums all usage. If it has neither charges nor history, a reset changes nothing.
        root = self._rows[ROOT]
        if self.used[root].any() or self.held[root].any():
            return self.history.ends_ms
        has_history = any(self.history.offsets.get(root, {}).values())
        return self.history.ends_ms if has_history else 0

    def rows_in_order(self) -> list[int]:
        """Return the occupied rows in creation order."""
        return list(self._rows.values())

    def configured_rows(self) -> list[int]:
        """Return the rows of the quotas that are not implicit, in creation order."""
        return [row for row in self._rows.values() if not self.implicit[row]]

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
            self.last_used_ms.append(NOT_IMPLICIT)
            self.allocations.append(0)
            self.child_counts.append(0)
            self.weights.append(WEIGHT_ONE)
        self.ensure_size(len(self.names), self.limit.shape[1])
        self.names[row] = name
        self.parents[row] = parent
        self._set_implicit(row, implicit=implicit)
        self._rows[name] = row
        if parent >= 0:
            self._attach(row, parent)
        return row

    def set(self, row: int, parent: int, limits: Mapping[int, int], *, implicit: bool) -> None:
        """Set a quota's parent and limits. The subtree's usage moves to the new ancestors."""
        if parent != self.parents[row]:
            self._move(row, parent)
        self._set_implicit(row, implicit=implicit)
        self.set_limits(row, limits)

    def _move(self, row: int, parent: int) -> None:
        """Give a quota a new parent, and transfer its subtree's usage, lending and history."""
        old_parent = self.parents[row]
        self._charge_ancestors(old_parent, row, -1)
        self.lending.add_subtree(row, list(self.chain(old_parent)), -1)
        self.history.add_subtree(row, self.chain(old_parent), -1)
        self.parents[row] = parent
        self._charge_ancestors(parent, row, +1)
        self.lending.add_subtree(row, list(self.chain(parent)), +1)
        self.history.add_subtree(row, self.chain(parent), +1)
        self._detach(row, old_parent)
        self._attach(row, parent)

    def _set_implicit(self, row: int, *, implicit: bool) -> None:
        self.implicit_count += implicit - self.implicit[row]
        self.implicit[row] = implicit
        if not implicit:
            self.last_used_ms[row] = NOT_IMPLICIT

    def mark_used(self, name: str, now_ms: int) -> None:
        """Restart the idle time of a quota, if it exists and is implicit."""
        row = self._rows.get(name)
        if row is not None and self.implicit[row]:
            self.last_used_ms[row] = now_ms

    def mark_all_used(self, now_ms: int) -> None:
        """Restart the idle time of every implicit quota."""
        times = [now_ms if is_implicit else NOT_IMPLICIT for is_implicit in self.implicit]
        self.last_used_ms = array("q", times)

    def set_limits(self, row: int, limits: Mapping[int, int]) -> None:
        """Replace a quota's limits. Omitted kinds are unlimited."""
        self._bounded_chains.clear()
        self.limit[row] = NO_LIMIT
        implied = self._implied_limits(limits)
        _set_or_remove(self.implied_sums, row, list(implied), present=bool(implied))
        for kind, amount in (implied | dict(limits)).items():
            self.limit[row, kind] = amount

    def _implied_limits(self, limits: Mapping[int, int]) -> dict[int, int]:
        """Return the limits on the sums of limited kinds, except for those that have their own."""
        pairs = self.sum_columns.items()
        return {
            total: limits[kind] for kind, total in pairs if kind in limits and total not in limits
        }

    def _set_agent_limits(self, row: int, limits: dict[int, int], count: int) -> None:
        self.agent_usage.set_limits(row, limits | self._implied_limits(limits), count)

    def set_sum_columns(
        self, sum_columns: dict[int, int], to_columns: Callable[[Vector], dict[int, int]]
    ) -> None:
        """Replace `sum_columns`, and the limits that follow from it."""
        changed = [*self.sum_columns, *sum_columns]
        self.sum_columns = sum_columns
        rows = np.flatnonzero((self.limit[:, changed] != NO_LIMIT).any(axis=1))
        for row in work.counted(rows.tolist(), 20):
            self.set_limits(row, self.named_limits(row))
        for row in work.counted(list(self.agent_usage.limits), 20):
            spec = self.specs[row]
            self._set_agent_limits(row, to_columns(spec.agent_limits), spec.agent_allocations_max)

    def set_spec(
        self, row: int, spec: QuotaSpec, to_columns: Callable[[Vector], dict[int, int]]
    ) -> None:
        """Replace a quota's spec. `to_columns` converts a vector to amounts by column."""
        if spec == self.specs.get(row, NO_QUOTA_SPEC):
            return
        self._bounded_chains.clear()
        _set_or_remove(self.specs, row, spec, present=spec != NO_QUOTA_SPEC)
        _set_or_remove(self.soft, row, None, present=spec.soft)
        # The root, row 0, has no parent to take a share of.
        _set_or_remove(self.nominal_shares, row, None, present=spec.nominal_from_parent and row > 0)
        _set_or_remove(self.agent_usage.nested, row, None, present=spec.nested_agent_limits)
        _set_or_remove(self.burstable, row, None, present=spec.burst > 0)
        has_durations = bool(spec.default_duration_ms or spec.max_duration_ms)
        _set_or_remove(self.timed, row, None, present=has_durations)
        _set_or_remove(self.model_lists, row, spec.models, present=bool(spec.models))
        count_limit = spec.allocations_max
        _set_or_remove(
            self.allocations_max, row, count_limit, present=count_limit != NO_COUNT_LIMIT
        )
        self._set_agent_limits(row, to_columns(spec.agent_limits), spec.agent_allocations_max)
        self.adjustments.replace(row, spec.adjustments)
        self._apply_lending_settings(row, spec, to_columns)

    def _apply_lending_settings(
        self, row: int, spec: QuotaSpec, to_columns: Callable[[Vector], dict[int, int]]
    ) -> None:
        """Bring `lending` up to date with a quota's new spec, which is already stored and indexed."""
        has_lending = bool(spec.nominal or spec.borrowing or spec.lending)
        if has_lending or row in self.lending.configured_rows:  # Old settings must be cleared too.
            if not self.lending.active:
                # Loads are not maintained while lending is off. No quota is private yet, so each
                # load is simply the subtree's usage.
                self.lending.load[:] = self.used + self.held
            self.set_lending(row, to_columns(spec.nominal), to_columns(spec.borrowing), to_columns)
            self.lending.mark_configured(row, has_rules=has_lending)
        self.lending.soft_root = self._rows[ROOT] in self.soft

    def set_lending(
        self,
        row: int,
        nominal: Mapping[int, int],
        borrowing: Mapping[int, int],
        to_columns: Callable[[Vector], dict[int, int]],
    ) -> None:
        """Set the effective nominal quota and borrowing limit, with the spec's lending limit."""
        spec = self.specs.get(row, NO_QUOTA_SPEC)
        self.lending.configure(
            list(self.chain(row)),
            nominal,
            {} if spec.soft else borrowing,  # A soft quota's borrowing limit is not enforced.
            to_columns(spec.lending),
        )

    def set_version(self, row: int, version: int) -> None:
        """Record a change's version (0 if unversioned). Pass row -1 for a deletion."""
        self.version = max(self.version, version)
        if row >= 0:
            _set_or_remove(self.versions, row, version, present=version > 0)

    def set_overrun(self, row: int, deadline_ms: int) -> None:
        """Set the time when a quota's excess usage is preempted, or clear it with 0."""
        _set_or_remove(self.overruns, row, deadline_ms, present=deadline_ms > 0)

    def burst_deadline_ms(self, name: str) -> int:
        """Return the time of a burst's end or recharge, or 0."""
        row = self.row(name)
        if row not in self.bursts:
            return 0
        # `until_ms` is set only during a burst. `full_ms` is when a whole burst is available again.
        return self.bursts[row].until_ms or self.bursts[row].full_ms

    def remove(self, row: int) -> None:
        """Remove a quota that has no allocations or children."""
        assert not self.allocations[row], "cannot remove a quota that has allocations"
        assert not self.child_counts[row], "cannot remove a quota that has children"
        # Take the quota out of the spec indexes. The default spec has no amounts to convert.
        self.set_spec(row, NO_QUOTA_SPEC, lambda _: {})
        self.lending.clear_row(row)
        self.history.clear_row(row)
        for table in (self.versions, self.overruns, self.bursts, self.adjustments.configured):
            table.pop(row, None)
        self._detach(row, self.parents[row])
        del self._rows[self.names[row]]
        self.names[row] = ""
        self.parents[row] = -1
        self._set_implicit(row, implicit=False)
        self.weights[row] = WEIGHT_ONE
        self.limit[row] = NO_LIMIT
        self.implied_sums.pop(row, None)
        self.used[row] = 0
        self.held[row] = 0
        self.free_rows.append(row)

    def compact(self) -> None:
        """Drop the free rows at the end of the table, and reuse the lowest of the others first."""
        size = max(self._rows.values()) + 1
        self.free_rows = sorted((row for row in self.free_rows if row < size), reverse=True)
        del self.names[size:]
        del self.parents[size:]
        del self.implicit[size:]
        del self.last_used_ms[size:]
        del self.allocations[size:]
        del self.child_counts[size:]
        del self.weights[size:]
        rows, kinds = self.limit.shape
        # Keep room to double, so that a steady table does not shrink and grow by turns.
        while rows > _ROWS_MIN and rows >= 4 * size:
            rows //= 2
        self._resize(rows, kinds)

    def change(self, row: int, kind: int, *, used: int = 0, held: int = 0) -> None:
        """Add signed deltas to the used and held amounts of a quota and its ancestors."""
        offsets = self._chain_offsets.get((row, kind))
        if offsets is None:
            width = self.used.shape[1]
            offsets = [ancestor * width + kind for ancestor in self.chain(row)]
            self._chain_offsets[row, kind] = offsets
        if used:
            for offset in offsets:
                self._used_cells[offset] += used
            assert self._used_cells[offsets[0]] >= 0, "negative quota usage"
        if held:
            for offset in offsets:
                self._held_cells[offset] += held
            assert self._held_cells[offsets[0]] >= 0, "negative held quota"
        if self.lending.configured_rows and used + held:
            self.lending.charge(self.chain(row), kind, used + held)
        if self.history.enabled and used + held:
            self.history.charge(self.chain(row), kind, used + held)
            self.rescale_history()

    def rescale_history(self) -> None:
        """Rescale the usage history if its decay weights have grown too large. Call after a charge."""
        if self.history.needs_rescale():
            self.configure_history(self.history.half_life_ms, self.history.reset)

    def configure_history(self, half_life_ms: int, reset: int) -> None:
        """Track historical usage with this half-life or reset period; see `usage_history`."""
        self.history.rebase(half_life_ms, reset, self.all_charged(), self.parents)

    def count_allocation(self, row: int, delta: int) -> None:
        """Add `delta` to the allocation count of a quota and its ancestors."""
        for ancestor in self.chain(row):
            self.allocations[ancestor] += delta

    def ensure_size(self, rows: int, kinds: int) -> None:
        """Grow by doubling until (rows, kinds) fit."""
        new_rows, new_kinds = self.limit.shape
        while new_rows < rows:
            new_rows *= 2
        while new_kinds < kinds:
            new_kinds *= 2
        self._resize(new_rows, new_kinds)

    def _resize(self, rows: int, kinds: int) -> None:
        if (rows, kinds) == self.limit.shape:
            return
        self.limit = resized(self.limit, rows, kinds, NO_LIMIT)
        self.used = resized(self.used, rows, kinds, 0)
        self.held = resized(self.held, rows, kinds, 0)
        self._rebind_views()
        self.lending.resize(rows, kinds)

    def restore(
        self,
        names: list[str],
        parents: list[int],
        implicit: list[bool],
        order: list[int],
        free_rows: list[int],
        weights: list[int],
    ) -> None:
        """Load the tree structure from a snapshot. The caller restores limits and usage.

        `order` lists the occupied rows in creation order.
        """
        count = len(names)
        self.names = list(names)
        self.parents = array("q", parents)
        self.implicit = list(implicit)
        self.allocations = array("q", [0]) * count
        self.child_counts = [0] * count
        self.free_rows = list(free_rows)
        self.weights = list(weights)
        self._rows = {names[row]: row for row in order}
        self.implicit_count = sum(implicit)
        self.mark_all_used(0)  # This sizes `last_used_ms`. The caller restores the real times.
        self.child_rows = {}
        for row in order:
            if parents[row] >= 0:
                self._attach(row, parents[row])
        self.ensure_size(count, self.limit.shape[1])

    def _rebind_views(self) -> None:
        """Create flat memoryviews of `used` and `held`, which are faster for scalar updates."""
        self._used_cells = self.used.reshape(-1).data
        self._held_cells = self.held.reshape(-1).data
        self._forget_chains()

    def _forget_chains(self) -> None:
        self._chains.clear()
        self._bounded_chains.clear()
        self._chain_offsets.clear()

    def _attach(self, row: int, parent: int) -> None:
        self._forget_chains()
        self.child_counts[parent] += 1
        self.child_rows.setdefault(parent, {})[row] = None

    def _detach(self, row: int, parent: int) -> None:
        self._forget_chains()
        self.child_counts[parent] -= 1
        del self.child_rows[parent][row]
        if not self.child_rows[parent]:
            del self.child_rows[parent]

    def _charge_ancestors(self, parent: int, row: int, sign: int) -> None:
        """Add a subtree's usage to `parent` and its ancestors (+1), or remove it (-1)."""
        for ancestor in self.chain(parent):
            self.used[ancestor] += sign * self.used[row]
            self.held[ancestor] += sign * self.held[row]
            self.allocations[ancestor] += sign * self.allocations[row]


def _set_or_remove[Value](
    table: dict[int, Value], row: int, value: Value, *, present: bool
) -> None:
    if present:
        table[row] = value
    else:
        table.pop(row, None)
