"""Who may use whose idle quota: nominal, borrowed and lent, over a tree of nodes (Kueue: `resource_node.go`, KEP-79).

Per node and kind: NOMINAL, its own quota; BORROWING LIMIT, how far it may go beyond its own (unset: as far as others
let it); LENDING LIMIT, how much of its own others may use (unset: all). With `load` for what counts at a node:

    quota(n)     = nominal(n) + sum over children c of quota(c) - private(c)
    private(n)   = max(0, quota(n) - lending limit(n)) where that is set, else 0
    load(n)      = charged at n itself + sum over children c of max(0, load(c) - private(c))
    available(n) = max(0, private(n) - load(n))
                   + min(available(parent), quota(n) - private(n) - max(0, load(n) - private(n)) + borrowing limit(n))
    available(root) = quota(root) - load(root); without bound for a kind that root has no nominal of

A node without a nominal has no quota of its own and lives on its parent's: that is how what is unset is inherited. So a
kind of which nothing is set anywhere is bounded by nothing, and a nominal of root, even 0, closes the tree.

The law (KEP-79): with T(n) = quota left, idle children's counted as far as they lend, T(n) >= -borrowing limit(n) for
every node, root's being 0. A charge within `available` never breaks it.

Arrays are (rows, kinds) int64. `quota`, `private` and `load` are kept up along one chain by each change: O(depth).
They are kept only while some node has a rule (`active`); until then a charge costs nothing here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Rows = NDArray[np.int64]

NO_LIMIT = 1 << 60
"""Above any limit, and not below any use (quantities.FLEET_AMOUNT_MAX)."""
UNSET = -1
"""Of a nominal: none of its own."""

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
    """What a node may still take of a kind, and the node whose rule says so (-1: none does)."""

    amount: int
    row: int


def passed_on(load: int, change: int, private: int) -> int:
    """What of a change of a node's load its parent sees: the part that is not private."""
    return max(0, load + change - private) - max(0, load - private)


class Lending:
    """The rules of every node, and what follows from them and from what is charged."""

    __slots__ = (
        "borrowing",
        "lending",
        "load",
        "nominal",
        "open_root",
        "private",
        "quota",
        "ruled",
    )

    nominal: Rows
    borrowing: Rows
    lending: Rows
    quota: Rows
    private: Rows
    load: Rows

    def __init__(self, rows: int, kinds: int) -> None:
        """Start without any rule."""
        self.open_root = False  # whether root's own rule is not enforced
        self.ruled: dict[int, None] = {}
        for name, fill in _FILLS:
            setattr(self, name, np.full((rows, kinds), fill, np.int64))

    def make_room(self, rows: int, kinds: int) -> None:
        """Grow to (rows, kinds)."""
        have_rows, have_kinds = self.nominal.shape
        for name, fill in _FILLS:
            grown: Rows = np.full((rows, kinds), fill, np.int64)
            grown[:have_rows, :have_kinds] = getattr(self, name)
            setattr(self, name, grown)

    @property
    def active(self) -> bool:
        """Whether any node has a rule."""
        return bool(self.ruled)

    # -- reading -------------------------------------------------------------------------------------------------------

    def available(
        self, chain: list[int], kind: int, booked: Callable[[int], int] | None = None
    ) -> Headroom:
        """What the first node of a chain (leaf first, root last) may still take of a kind. O(depth).

        booked: what is besides spoken for at and below a row; it is not counted against private quota.
        """
        return self._walk(chain, kind, lambda row: int(self.load[row, kind]), booked)

    def bounds(
        self, chain: list[int], kind: int, booked: Callable[[int], int] | None = None
    ) -> Iterator[Headroom]:
        """What each rule on a chain would alone let the first node take, leaf up; the least of them is available."""
        spare = 0  # private quota below, which no rule further up is asked for
        for row in chain[:-1]:
            private, load = int(self.private[row, kind]), int(self.load[row, kind])
            spare += max(0, private - load)
            borrowing = int(self.borrowing[row, kind])
            if borrowing != NO_LIMIT:
                stored = int(self.quota[row, kind]) - private
                bound = stored - max(0, load - private) + borrowing + spare
                yield Headroom(bound - (booked(row) if booked else 0), row)
        root = self._of_root(chain[-1], kind, lambda row: int(self.load[row, kind]), booked)
        if root.row >= 0:
            yield Headroom(root.amount + spare, root.row)

    def potential(self, chain: list[int], kind: int) -> Headroom:
        """The same if nothing at all were charged."""
        return self._walk(chain, kind, lambda _: 0, None)

    def available_with(
        self,
        chain: list[int],
        kind: int,
        load_of: Callable[[int], int],
        booked: Callable[[int], int] | None = None,
    ) -> Headroom:
        """The same if the load of each row were another."""
        return self._walk(chain, kind, load_of, booked)

    def _walk(
        self,
        chain: list[int],
        kind: int,
        load_of: Callable[[int], int],
        booked: Callable[[int], int] | None,
    ) -> Headroom:
        found = self._of_root(chain[-1], kind, load_of, booked)
        for row in chain[-2::-1]:
            private, load = int(self.private[row, kind]), load_of(row)
            borrowing = int(self.borrowing[row, kind])
            if borrowing != NO_LIMIT:
                stored = int(self.quota[row, kind]) - private
                bound = stored - max(0, load - private) + borrowing
                bound -= booked(row) if booked else 0
                if bound < found.amount:
                    found = Headroom(bound, row)
            if private > load:
                found = Headroom(found.amount + private - load, found.row)
        return found

    def _of_root(
        self,
        root: int,
        kind: int,
        load_of: Callable[[int], int],
        booked: Callable[[int], int] | None,
    ) -> Headroom:
        if self.open_root or self.nominal[root, kind] == UNSET:
            return Headroom(NO_LIMIT, -1)
        free = int(self.quota[root, kind]) - load_of(root)
        return Headroom(free - (booked(root) if booked else 0), root)

    def borrowed(self, row: int, kind: int) -> int:
        """What a node has beyond its own quota."""
        return max(0, int(self.load[row, kind] - self.quota[row, kind]))

    def lent(self, chain: list[int], kind: int) -> int:
        """What of a node's own idle quota it could not have now, because others use it."""
        row = chain[0]
        idle = int(self.quota[row, kind] - self.load[row, kind])
        return max(0, idle - max(0, self.available(chain, kind).amount)) if idle > 0 else 0

    # -- writing -------------------------------------------------------------------------------------------------------

    def charge(self, chain: Iterable[int], kind: int, amount: int) -> None:
        """More (or less) is charged at the first node of a chain: only what is not private passes on to the next."""
        for row in chain:
            load, private = int(self.load[row, kind]), int(self.private[row, kind])
            self.load[row, kind] = load + amount
            amount = passed_on(load, amount, private)
            if not amount:
                return

    def rule(
        self,
        chain: list[int],
        nominal: Mapping[int, int],
        borrowing: Mapping[int, int],
        lending: Mapping[int, int],
    ) -> None:
        """Replace the rules of the first node of a chain; a kind that is not named is unset."""
        row = chain[0]
        quota, passed = self._offer(row)
        own = np.maximum(self.nominal[row], 0)
        for table, fill, given in (
            (self.nominal, UNSET, nominal),
            (self.borrowing, NO_LIMIT, borrowing),
            (self.lending, NO_LIMIT, lending),
        ):
            table[row] = fill
            for kind, amount in given.items():
                table[row, kind] = amount
        self.quota[row] += np.maximum(self.nominal[row], 0) - own
        self._set_private(row)
        now_quota, now_passed = self._offer(row)
        self._pass_on(chain[1:], now_quota - quota, now_passed - passed)

    def hang(self, row: int, chain: list[int], sign: int) -> None:
        """Count a node, with all that is below it, at a chain of ancestors (+1), or no more (-1)."""
        quota, passed = self._offer(row)
        self._pass_on(chain, sign * quota, sign * passed)

    def forget(self, row: int) -> None:
        """A row is free again."""
        for name, fill in _FILLS:
            getattr(self, name)[row] = fill

    def note(self, row: int, *, has_rules: bool) -> None:
        """Whether a node has rules."""
        if has_rules:
            self.ruled[row] = None
        else:
            self.ruled.pop(row, None)

    def _offer(self, row: int) -> tuple[Rows, Rows]:
        """What a node adds to its parent's quota, and to its parent's load: (kinds,) each."""
        passed: Rows = np.maximum(0, self.load[row] - self.private[row])
        return self.quota[row] - self.private[row], passed

    def _pass_on(self, chain: Iterable[int], quota: Rows, passed: Rows) -> None:
        for row in chain:
            if not quota.any() and not passed.any():
                return
            before_quota, before_passed = self._offer(row)
            self.quota[row] += quota
            self.load[row] += passed
            self._set_private(row)
            now_quota, now_passed = self._offer(row)
            quota, passed = now_quota - before_quota, now_passed - before_passed

    def _set_private(self, row: int) -> None:
        limited = self.lending[row] != NO_LIMIT
        kept = np.maximum(0, self.quota[row] - self.lending[row])
        self.private[row] = np.where(limited, kept, 0)
