"""Hierarchical borrowing and lending of quota (after Kueue's KEP-79 and `resource_node.go`).

Per kind, a quota may set a nominal quota, a borrowing limit (maximum usage above its quota) and a
lending limit (maximum quota that others may use). Unset limits are unbounded. For a quota n with
children c:

    quota(n)        = nominal(n) + sum(quota(c) - private(c))
    private(n)      = max(0, quota(n) - lending_limit(n))
    shared_load(n)  = max(0, load(n) - private(n))
    load(n)         = charged directly to n + sum(shared_load(c))
    available(n)    = max(0, private(n) - load(n))
                      + min(available(parent),
                            quota(n) - private(n) - shared_load(n) + borrowing_limit(n))
    available(root) = quota(root) - load(root), or unbounded if root has no nominal quota

In words: `quota` is n's nominal quota plus what its children lend, and `private` is the part that
it never lends. `load` is its usage, less what fits in its descendants' private quota. `shared_load`
is the part of that which its parent sees.

A quota without a nominal amount borrows everything from its parent. A kind that no quota configures
is unbounded. Any nominal quota on the root, even 0, bounds the whole tree, unless the root is soft:
then it is not enforced and available(root) is unbounded. Borrowing limits below it still apply.

Invariant (KEP-79): let T(n) be n's unused quota, counting children's up to their lending limits.
Then T(n) >= -borrowing_limit(n), where the root's limit is 0. Any charge within `available`
preserves this.

Example: under a root with nominal 0, `a` has nominal 10 and lending limit 4, and `b` has no settings.
Then private(a) = 6 and quota(root) = 4, so `b` can borrow 4. Once it has, `a` has 6 available.

Arrays are (rows, kinds) int64. Each change updates one chain (a quota and its ancestors, leaf
first) in O(depth). They are maintained only while some quota has lending settings.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Rows = NDArray[np.int64]

NO_LIMIT = 1 << 60
"""Greater than any limit, and at least any usage (`FLEET_AMOUNT_MAX`)."""
UNSET = -1
"""Marks a missing nominal quota."""

# The name of each array of `Lending`, and its value for a quota without settings.
_FILLS = (
    ("nominal", UNSET),
    ("borrowing", NO_LIMIT),
    ("lending", NO_LIMIT),
    ("quota", 0),
    ("private", 0),
    ("load", 0),
)


@dataclass(frozen=True, slots=True)
class Headroom:
    """An available amount, and the quota row that bounds it (-1 if unbounded)."""

    amount: int
    row: int


def parent_load_delta(load: int, change: int, private: int) -> int:
    """Return the part of a load change that exceeds private quota and reaches the parent."""
    return max(0, load + change - private) - max(0, load - private)


def resized(array: Rows, rows: int, kinds: int, fill: int) -> Rows:
    """Return a copy with more or fewer rows and at least as many kinds. New cells hold `fill`."""
    kept = array[:rows]
    result: Rows = np.full((rows, kinds), fill, np.int64)
    result[: kept.shape[0], : kept.shape[1]] = kept
    return result


class Lending:
    """Lending settings for each quota, and the derived `quota`, `private` and `load` arrays.

    `nominal`, `borrowing` and `lending` hold the settings; the last two are limits, not amounts in use.
    `configured_rows` lists the quotas that have any of them.
    """

    __slots__ = (
        "borrowing",
        "configured_rows",
        "lending",
        "load",
        "nominal",
        "private",
        "quota",
        "soft_root",
    )

    nominal: Rows
    borrowing: Rows
    lending: Rows
    quota: Rows
    private: Rows
    load: Rows

    def __init__(self, rows: int, kinds: int) -> None:
        self.soft_root = False  # A soft root's nominal quota is not enforced.
        self.configured_rows: dict[int, None] = {}
        for name, fill in _FILLS:
            setattr(self, name, np.full((rows, kinds), fill, np.int64))

    def resize(self, rows: int, kinds: int) -> None:
        """Change the shape of every array. Any rows that are dropped must be unused."""
        for name, fill in _FILLS:
            setattr(self, name, resized(getattr(self, name), rows, kinds, fill))

    @property
    def active(self) -> bool:
        """Whether any quota has lending settings."""
        return bool(self.configured_rows)

    # Queries.

    def available(
        self, chain: list[int], kind: int, booked: Callable[[int], int] | None = None
    ) -> Headroom:
        """Return the headroom of `chain[0]` for a kind, in O(depth).

        `booked(row)` is an additional commitment in a subtree, such as upcoming reservations. It is
        subtracted in full from that row's bound, as if no private quota could absorb it.
        """
        return self._walk(chain, kind, lambda row: int(self.load[row, kind]), booked)

    def bounds(
        self, chain: list[int], kind: int, booked: Callable[[int], int] | None = None
    ) -> Iterator[Headroom]:
        """Yield the headroom under each borrowing limit and then the root. `available` is the least."""
        # The idle private quota from the leaf up to `row`. No bound at or above `row` restricts it.
        unused_private = 0
        for row in chain[:-1]:
            private = int(self.private[row, kind])
            load = int(self.load[row, kind])
            unused_private += max(0, private - load)
            borrowing = int(self.borrowing[row, kind])
            if borrowing != NO_LIMIT:
                lendable = int(self.quota[row, kind]) - private
                bound = lendable - max(0, load - private) + borrowing + unused_private
                yield Headroom(bound - (booked(row) if booked else 0), row)
        root = self._root_headroom(chain[-1], kind, lambda row: int(self.load[row, kind]), booked)
        if root.row >= 0:  # Otherwise the root sets no bound.
            yield Headroom(root.amount + unused_private, root.row)

    def unused_private(self, rows: Rows, kind: int) -> Rows:
        """Return the idle quota that each row never lends, and 0 for the row -1."""
        unused: Rows = np.maximum(self.private[rows, kind] - self.load[rows, kind], 0)
        return unused * (rows >= 0)

    def potential(self, chain: list[int], kind: int) -> Headroom:
        """Return the headroom if the whole tree were idle."""
        return self._walk(chain, kind, lambda _: 0, None)

    def available_with(
        self,
        chain: list[int],
        kind: int,
        get_load: Callable[[int], int],
        booked: Callable[[int], int] | None = None,
    ) -> Headroom:
        """Return the headroom under the hypothetical loads `get_load(row)`."""
        return self._walk(chain, kind, get_load, booked)

    def _walk(
        self,
        chain: list[int],
        kind: int,
        get_load: Callable[[int], int],
        booked: Callable[[int], int] | None,
    ) -> Headroom:
        """Evaluate the module's formula for `available`, from the root down to `chain[0]`."""
        headroom = self._root_headroom(chain[-1], kind, get_load, booked)
        for row in reversed(chain[:-1]):
            private = int(self.private[row, kind])
            load = get_load(row)
            borrowing = int(self.borrowing[row, kind])
            if borrowing != NO_LIMIT:
                lendable = int(self.quota[row, kind]) - private
                bound = lendable - max(0, load - private) + borrowing
                bound -= booked(row) if booked else 0
                if bound < headroom.amount:
                    headroom = Headroom(bound, row)
            if private > load:  # Idle private quota is available whatever the bounds above.
                headroom = Headroom(headroom.amount + private - load, headroom.row)
        return headroom

    def _root_headroom(
        self,
        root: int,
        kind: int,
        get_load: Callable[[int], int],
        booked: Callable[[int], int] | None,
    ) -> Headroom:
        if self.soft_root or self.nominal[root, kind] == UNSET:
            return Headroom(NO_LIMIT, -1)
        free = int(self.quota[root, kind]) - get_load(root)
        return Headroom(free - (booked(root) if booked else 0), root)

    def borrowed(self, row: int, kind: int) -> int:
        """Return the load of a quota above what it owns."""
        return max(0, int(self.load[row, kind] - self.quota[row, kind]))

    def lent(self, chain: list[int], kind: int) -> int:
        """Return the idle quota of `chain[0]` that is unavailable because others borrow it."""
        row = chain[0]
        idle = int(self.quota[row, kind] - self.load[row, kind])
        if idle <= 0:
            return 0
        available = max(0, self.available(chain, kind).amount)
        return max(0, idle - available)

    # Mutations.

    def charge(self, chain: Iterable[int], kind: int, amount: int) -> None:
        """Add a signed charge to `chain[0]` and propagate the non-private part upward."""
        for row in chain:
            load = int(self.load[row, kind])
            private = int(self.private[row, kind])
            self.load[row, kind] = load + amount
            amount = parent_load_delta(load, amount, private)
            if not amount:
                return

    def configure(
        self,
        chain: list[int],
        nominal: Mapping[int, int],
        borrowing: Mapping[int, int],
        lending: Mapping[int, int],
    ) -> None:
        """Replace the settings of `chain[0]`. Omitted kinds become unset."""
        row = chain[0]
        old_quota, old_load = self._contribution(row)
        old_nominal = np.maximum(self.nominal[row], 0)  # `UNSET` counts as 0.
        for table, fill, amounts in (
            (self.nominal, UNSET, nominal),
            (self.borrowing, NO_LIMIT, borrowing),
            (self.lending, NO_LIMIT, lending),
        ):
            table[row] = fill
            for kind, amount in amounts.items():
                table[row, kind] = amount
        self.quota[row] += np.maximum(self.nominal[row], 0) - old_nominal
        self._set_private(row)
        new_quota, new_load = self._contribution(row)
        self._propagate(chain[1:], new_quota - old_quota, new_load - old_load)

    def add_subtree(self, row: int, chain: list[int], sign: int) -> None:
        """Add a subtree's contribution to a chain of ancestors (+1), or remove it (-1)."""
        quota, load = self._contribution(row)
        self._propagate(chain, sign * quota, sign * load)

    def clear_row(self, row: int) -> None:
        """Reset the row of a deleted quota."""
        for name, fill in _FILLS:
            getattr(self, name)[row] = fill

    def mark_configured(self, row: int, *, has_rules: bool) -> None:
        """Record whether a quota has lending settings."""
        if has_rules:
            self.configured_rows[row] = None
        else:
            self.configured_rows.pop(row, None)

    def _contribution(self, row: int) -> tuple[Rows, Rows]:
        """Return the (quota, load) that a child adds to its parent, each of shape (kinds,)."""
        load: Rows = np.maximum(0, self.load[row] - self.private[row])
        return self.quota[row] - self.private[row], load

    def _propagate(self, chain: Iterable[int], quota_delta: Rows, load_delta: Rows) -> None:
        """Apply a change in a child's contribution to its ancestors, nearest first."""
        for row in chain:
            if not quota_delta.any() and not load_delta.any():
                return
            old_quota, old_load = self._contribution(row)
            self.quota[row] += quota_delta
            self.load[row] += load_delta
            self._set_private(row)
            new_quota, new_load = self._contribution(row)
            quota_delta = new_quota - old_quota
            load_delta = new_load - old_load

    def _set_private(self, row: int) -> None:
        """Recompute a quota's private part, which is 0 for the kinds without a lending limit."""
        limited = self.lending[row] != NO_LIMIT
        private = np.maximum(0, self.quota[row] - self.lending[row])
        self.private[row] = np.where(limited, private, 0)
