"""What the kernel reads and writes, in arrays of always the same types: it is compiled once.

Most are those of the state itself. Of what belongs to one batch, all may be written to.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fastpath.eligibility import LEASE
from raftalloc.core.state.allocations import Leases

Mask = Any
"""(n,) bool; plain `Any`, since a mask that is not to be written to is of another type to the compiler."""


class Asked(NamedTuple):
    """What is asked, in order. releases: whether it gives an allocation back; all others want one.

    Of releases: idents, tokens, agents, principals, the last two as their numbers. Of grants: quotas, priority,
    duration_ms, lease_ttl_ms; and grant i has the parts starts[i] .. starts[i + 1] of kinds and amounts.
    """

    releases: Mask
    idents: Column
    tokens: Column
    agents: Column
    principals: Column
    quotas: Column
    priority: Column
    duration_ms: Column
    lease_ttl_ms: Column
    starts: Column
    kinds: Column
    amounts: Column


def giving_back(holders: Sequence[Column]) -> Asked:
    """Releases and nothing else. holders: idents, tokens, agents and principals."""
    releases, starts = np.ones(len(holders[0]), np.bool_), np.zeros(1, np.int64)
    return Asked._make([releases, *holders, *[_NONE] * 4, starts, _NONE, _NONE])


class Told(NamedTuple):
    """What becomes of it. A node is -1 where an allocation has none.

    Of commands: subjects, the allocation; tokens, 0 of a release. Of grants: rows in the table of leases, nodes,
    expires_ms, ends_ms. Of their parts: suppliers. Of releases: the node that is left, was_to_end_ms, and names,
    (releases, 4).
    """

    subjects: Column
    tokens: Column
    rows: Column
    nodes: Column
    expires_ms: Column
    ends_ms: Column
    suppliers: Column
    left: Column
    was_to_end_ms: Column
    names: Column


def nothing_told(grants: int, parts: int, releases: int) -> Told:
    """Room for so many."""
    shapes = (*[grants + releases] * 2, *[grants] * 4, parts, releases, releases, (releases, 4))
    return Told._make([np.zeros(shape, np.int64) for shape in shapes])


class Live(NamedTuple):
    """The table of leases and what leads to its rows, as in `Leases`. unusual: columns that are 0 in a plain one.

    free[:free_count] are free, and the last of them is taken first; then come those from `high` on. outgrown: slots of
    which all are to be moved first.
    """

    free: Column
    free_count: int
    high: int
    outgrown: Column
    slots: Column
    first: Column
    after: Column
    before: Column
    times_ms: Column
    firsts: Column
    least_ms: Column
    ids: Column
    request_ids: Column
    agent: Column
    agent_type: Column
    workflow: Column
    principal: Column
    quota: Column
    priority: Column
    node: Column
    kind_count: Column
    kinds: Column
    amounts: Column
    suppliers: Column
    token: Column
    granted_ms: Column
    expires_ms: Column
    ends_ms: Column
    lease_ttl_ms: Column
    indices: Column
    protected: Column
    unusual: tuple[Column, ...]


class Next(NamedTuple):
    """Of the first grant: its id and token, which rise by one; of all: index and time."""

    ident: int
    token: int
    at_index: int
    now_ms: int


class Supply(NamedTuple):
    """The fleet's columns, by row; providers in the order of their registration, those that are ready.

    on_node: by kind, whether nodes have it. changed: rows that change get the number `changes`.
    """

    nodes: int
    standing: Mask
    serial: Column
    providers: Column
    on_node: Mask
    free: Column
    used: Column
    score: Column
    weights: Column
    allocations: Column
    changed: Column
    changes: int


class Limits(NamedTuple):
    """The quotas' columns, by row. What is charged to one is charged to its parent as well, up to -1.

    booked: what all windows ahead take; most: allocations that it may have; both empty where there is no such thing.
    lends: whether the rest counts, which is that of `Lending`.
    """

    parents: Column
    limit: Column
    used: Column
    held: Column
    booked: Column
    allocations: Column
    most: Column
    lends: bool
    nominal: Column
    borrowing: Column
    quota: Column
    private: Column
    load: Column


class Promised(NamedTuple):
    """Nodes on which starts are promised, or windows booked; they are not among those that stand.

    behind: (grants,), see `overtaking`.
    places: (moments,), which of the nodes. starts: when something is promised there. left: (moments, kinds), what is
    free then beside all promises.
    """

    nodes: Column
    behind: Mask
    places: Column
    starts: Column
    left: Column


class Onlookers(NamedTuple):
    """What a run stops before, since it concerns those who wait; `onlookers` says why. Of nobody all is empty.

    closed, helpful: (rows,), providers of which nothing may be taken, and to which nothing may be given back. refusing:
    (quotas,), likewise. needs: (lines, kinds), what those that are short of room ask of a node, of each of `kinds`.
    unknown: nothing may be given back, since of somebody nothing is known yet. lasting: no grant may have an end.
    hopeless: no allocation without an end may be given back.
    """

    closed: Mask
    helpful: Mask
    refusing: Mask
    kinds: Column
    needs: Column
    unknown: bool
    lasting: bool
    hopeless: bool
    promised: Promised


_NO_ROWS: Final = np.zeros(0, np.bool_)
_NONE: Final = np.zeros(0, np.int64)
_NO_TABLE: Final = np.zeros((0, 0), np.int64)
NOTHING_PROMISED: Final = Promised(_NONE, _NO_ROWS, _NONE, _NONE, _NO_TABLE)
NOBODY: Final = Onlookers(
    closed=_NO_ROWS,
    helpful=_NO_ROWS,
    refusing=_NO_ROWS,
    kinds=_NONE,
    needs=_NO_TABLE,
    unknown=False,
    lasting=False,
    hopeless=False,
    promised=NOTHING_PROMISED,
)
"""Where nobody waits."""

_LIVE = itemgetter(
    "id",
    "request_id",
    "agent",
    "agent_type",
    "workflow",
    "principal",
    "quota",
    "priority",
    "node",
    "kind_count",
    "kinds",
    "amounts",
    "suppliers",
    "token",
    "granted_ms",
    "expires_ms",
    "ends_ms",
    "lease_ttl_ms",
    "index",
    "protected",
)
"""Of the table: those of `Live`, in its order."""
_UNUSUAL = itemgetter(*LEASE)


def live_of(leases: Leases, outgrown: Column) -> Live:
    """The arrays as they are now: the table may replace them when it grows."""
    table, lookup, served, due = leases.table, leases.lookup, leases.served, leases.due
    found = (
        table.latest_free,
        table.free_count,
        table.high,
        outgrown,
        lookup.slots,
        served.first,
        served.after,
        served.before,
        due.times_ms,
        due.firsts,
        due.least_ms,
        *_LIVE(table.columns),
        _UNUSUAL(table.columns),
    )
    return Live._make(found)
