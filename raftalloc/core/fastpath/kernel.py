"""The compiled loop that places, charges and releases allocations in command order.

Decisions match the slow path exactly: check quotas from leaf to root, then pick the feasible node
with the lowest score, breaking ties by registration order. The loop updates the allocation table
and its indexes in place. It stops at the first request that does not fit and leaves the rejection
to the slow path.

The code must stay within numba's subset of Python. It also runs interpreted, far more slowly, so
that it can be tested without numba. `runner` prepares its inputs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final, Protocol

import numpy as np

from raftalloc.core.columnar import columns, hash_index, unique, varints
from raftalloc.core.columnar.deadline_index import forget, note
from raftalloc.core.columnar.hash_index import find, home_of, put, refill, take
from raftalloc.core.columnar.jit import Loop
from raftalloc.core.fastpath import eligibility
from raftalloc.core.fastpath.kernel_arrays import (
    NOBODY,
    Asked,
    Limits,
    Live,
    Next,
    Onlookers,
    Promised,
    Supply,
    Told,
    giving_back,
    live_of,
    nothing_told,
)
from raftalloc.core.fastpath.kernel_queue import beside_promises, helps, makes_room, passes, reckon
from raftalloc.core.fastpath.quota_guard import allowed, charge_quotas, limits_of
from raftalloc.core.state import node_index
from raftalloc.core.state.allocation_indexes import hang, unhang
from raftalloc.core.state.lending import passed_on
from raftalloc.core.state.node_index import (
    NOT_RANKED,
    Ranked,
    came,
    changed,
    demand_of,
    first_fit,
    has_room,
    is_same,
    put_right,
    spread_anew,
    take_next,
)
from raftalloc.core.state.root import State

LOOPS: Final[Sequence[Loop[..., Any]]] = (
    columns.extent,
    unique.tell_apart,
    hash_index.find_all,
    eligibility.sort_out,
    eligibility.count_rising,
    varints.read_into,
    varints.write_into,
)
"""Helper loops that are compiled together with the kernel."""


class Run(Protocol):
    """Signature of the kernel, compiled or interpreted."""

    def __call__(
        self,
        asked: Asked,
        told: Told,
        live: Live,
        following: Next,
        supply: Supply,
        limits: Limits,
        leaves: Ranked,
        onlookers: Onlookers,
    ) -> tuple[int, int, int]:
        """See `run`."""


def run(
    asked: Asked,
    told: Told,
    live: Live,
    following: Next,
    supply: Supply,
    limits: Limits,
    leaves: Ranked,
    onlookers: Onlookers,
) -> tuple[int, int, int]:
    """Apply commands in order until one fails or could affect a pending request.

    Return the number applied and the table's new free count and high-water mark.
    """
    free, high, grant, back = live.free_count, live.high, 0, 0
    refill(live.outgrown, live.ids, live.slots)
    if leaves.in_use[0] == 0:
        spread_anew(supply.serial, leaves)
    done, until = 0, len(asked.releases)
    while True:
        # Skip reindexing between releases, which mostly hit the same few nodes. Keep a single call
        # site: this is the largest function, and the compiler inlines it.
        if done == until or not asked.releases[done]:
            put_right(supply.score, supply.serial, supply.free, leaves)
        if done == until:
            return done, free, high
        if asked.releases[done]:
            sign, row = -1, given_back(back, asked, live)
            goes = row >= 0 and not helps(row, live, supply, limits, onlookers)
        else:
            sign, row = 1, live.free[free - 1] if free > 0 else high
            goes = (
                allowed(grant, asked, limits)
                and placed(grant, asked, told, following.now_ms, supply, leaves, onlookers.promised)
                and not passes(grant, asked, told, onlookers)
            )
        if not goes:
            until = done
            continue
        if sign > 0:
            free, high = (free - 1, high) if free > 0 else (free, high + 1)
            begin(grant, row, asked, told, live, following)
            told.tokens[done] = live.token[row]
            grant += 1
        told.subjects[done] = live.ids[row]
        charge(row, sign, live, supply, limits, leaves)
        reckon(row, sign, live, onlookers.promised)
        if sign < 0:
            end(back, row, live, told)
            live.free[free] = row
            free, back = free + 1, back + 1
        done += 1


def given_back(back: int, asked: Asked, live: Live) -> int:
    """Return the row to release, or -1 if unknown, ineligible or not held by the caller."""
    row = find(asked.idents[back], live.ids, live.slots)
    if row < 0 or live.token[row] != asked.tokens[back]:
        return -1
    if live.agent[row] != asked.agents[back] or live.principal[row] != asked.principals[back]:
        return -1
    for column in live.unusual:
        if column[row] != 0:
            return -1
    return row


def placed(
    grant: int,
    asked: Asked,
    told: Told,
    now_ms: int,
    supply: Supply,
    leaves: Ranked,
    promised: Promised,
) -> bool:
    """Choose a supplier for each part. Return False if none fits or a plan may conflict."""
    begins, ends = asked.starts[grant], asked.starts[grant + 1]
    needs_node = False
    for p in range(begins, ends):
        if supply.on_node[asked.kinds[p]]:
            needs_node = True
            continue
        told.suppliers[p] = provider_for(asked.kinds[p], asked.amounts[p], supply)
        if told.suppliers[p] < 0:
            return False
    told.nodes[grant] = -1
    if needs_node:
        if len(leaves.sizes) > 0:
            node = first_fit(begins, ends, asked, supply, leaves)
        else:
            node = node_for(begins, ends, asked, supply)
        if len(promised.nodes) > 0:
            node = beside_promises(node, grant, asked, now_ms, supply, promised)
        if node < 0:
            return False
        told.nodes[grant] = node
        for p in range(begins, ends):
            if supply.on_node[asked.kinds[p]]:
                told.suppliers[p] = node
    return True


def provider_for(kind: int, amount: int, supply: Supply) -> int:
    """Return the provider with the least free capacity that suffices, or -1."""
    best = -1
    for row in supply.providers:
        left = supply.free[row, kind]
        if left >= amount and (best < 0 or left < supply.free[best, kind]):
            best = row
    return best


def node_for(begins: int, ends: int, asked: Asked, supply: Supply) -> int:
    """Return the lowest-scoring node that fits all node-scoped parts, or -1."""
    best, least, first = -1, 0, 0
    for row in range(supply.nodes):
        score = supply.score[row]
        if best >= 0 and (score > least or (score == least and supply.serial[row] > first)):
            continue
        fits = supply.standing[row]
        for p in range(begins, ends):
            kind = asked.kinds[p]
            if supply.on_node[kind] and supply.free[row, kind] < asked.amounts[p]:
                fits = False
        if fits:
            best, least, first = row, score, supply.serial[row]
    return best


def begin(grant: int, row: int, asked: Asked, told: Told, live: Live, following: Next) -> None:
    """Write and index a new allocation. `commit` interns its strings after the run."""
    ident, now_ms = following.ident + grant, following.now_ms
    duration_ms, ttl_ms = asked.duration_ms[grant], asked.lease_ttl_ms[grant]
    ends_ms = now_ms + duration_ms if duration_ms > 0 else 0
    expires_ms = now_ms + ttl_ms if ttl_ms > 0 else 0
    if ends_ms > 0 and expires_ms > ends_ms:
        expires_ms = ends_ms
    told.rows[grant], told.expires_ms[grant], told.ends_ms[grant] = row, expires_ms, ends_ms
    live.ids[row] = live.request_ids[row] = ident
    live.quota[row], live.priority[row] = asked.quotas[grant], asked.priority[grant]
    live.node[row] = told.nodes[grant]
    live.token[row] = following.token + grant
    live.granted_ms[row] = now_ms
    live.expires_ms[row] = expires_ms
    live.ends_ms[row] = ends_ms
    live.lease_ttl_ms[row] = ttl_ms
    live.indices[row] = following.at_index
    begins = asked.starts[grant]
    live.kind_count[row] = asked.starts[grant + 1] - begins
    for place in range(live.kind_count[row]):
        live.kinds[row, place] = asked.kinds[begins + place]
        live.amounts[row, place] = asked.amounts[begins + place]
        live.suppliers[row, place] = told.suppliers[begins + place]
    put(row, ident, live.slots)
    if ends_ms > 0 or expires_ms > 0:
        due_ms = expires_ms if expires_ms > 0 else ends_ms  # A lease never outlasts the duration.
        note(row, due_ms, live.times_ms, live.firsts, live.least_ms)


def end(back: int, row: int, live: Live, told: Told) -> None:
    """Unindex and zero a row, first copying the fields that its event needs to `outputs`."""
    take(row, live.ids, live.slots)
    forget(row, live.ids[row], live.firsts)
    told.left[back], told.was_to_end_ms[back] = live.node[row], live.ends_ms[row]
    told.names[back, 0], told.names[back, 1] = live.agent[row], live.agent_type[row]
    told.names[back, 2], told.names[back, 3] = live.workflow[row], live.principal[row]
    for place in range(live.kind_count[row]):
        live.kinds[row, place] = live.amounts[row, place] = live.suppliers[row, place] = 0
    live.ids[row] = live.request_ids[row] = live.token[row] = live.indices[row] = 0
    live.agent[row] = live.agent_type[row] = live.workflow[row] = live.principal[row] = 0
    live.quota[row] = live.priority[row] = live.node[row] = live.kind_count[row] = 0
    live.granted_ms[row] = live.expires_ms[row] = live.ends_ms[row] = live.lease_ttl_ms[row] = 0
    if live.protected[row] > 0:
        live.protected[row] = 0


def charge(row: int, sign: int, live: Live, supply: Supply, limits: Limits, leaves: Ranked) -> None:
    """Add (`sign` 1) or remove (-1) an allocation's usage on its suppliers and quotas."""
    for place in range(live.kind_count[row]):
        kind, supplier = live.kinds[row, place], live.suppliers[row, place]
        amount = sign * live.amounts[row, place]
        before = supply.free[supplier, kind]
        supply.free[supplier, kind] = before - amount
        supply.used[supplier, kind] += amount
        gained = max(before - amount, 0) - max(before, 0)
        supply.score[supplier] += gained * supply.weights[kind]
        charge_quotas(live.quota[row], kind, amount, limits)
    quota = live.quota[row]
    while quota >= 0:
        limits.allocations[quota] += sign
        quota = limits.parents[quota]
    for place in range(live.kind_count[row]):
        if is_first(row, place, live):
            list_under(row, place, sign, live, supply)
            changed(live.suppliers[row, place], leaves)


def is_first(row: int, place: int, live: Live) -> bool:
    """Return whether no earlier part of the allocation has the same supplier."""
    for earlier in range(place):  # noqa: SIM110 - numba lacks `all`
        if live.suppliers[row, earlier] == live.suppliers[row, place]:
            return False
    return True


def list_under(row: int, place: int, sign: int, live: Live, supply: Supply) -> None:
    """Link an allocation into its supplier's list, or unlink it if `sign` is negative."""
    supplier = live.suppliers[row, place]
    if sign > 0:
        hang(row, place, supplier, live.first, live.after, live.before)
    else:
        unhang(row, place, supplier, live.first, live.after, live.before)
    supply.allocations[supplier] += sign
    supply.changed[supplier] = supply.changes


def _try_out(loop: Run) -> None:
    """Trigger compilation with an empty run that has the same array types as a real one."""
    none, state = np.zeros(0, np.int64), State()
    by_column, mask = np.zeros((2, 2), np.int64, order="F"), np.zeros(0, np.bool_)
    standing = np.zeros(2, np.bool_)
    standing.flags.writeable = False
    leases = state.leases
    loop(
        giving_back([none] * 4),
        nothing_told(0, 0, 0),
        live_of(leases, leases.lookup.slots[:0]),
        Next(1, 1, 1, 1),
        Supply(0, standing, none, none, mask, by_column, by_column, none, none, none, none, 1),
        limits_of(state),
        NOT_RANKED,
        NOBODY,
    )


def mark_of(parts: Sequence[Callable[..., Any]]) -> str:
    """Hash the functions' bytecode and the integer globals that they read."""
    digest = blake2b(digest_size=16)
    for part in parts:
        code = part.__code__
        numbers = [part.__globals__.get(name) for name in code.co_names]
        read = [number for number in numbers if isinstance(number, int)]
        digest.update(
            repr((part.__name__, code.co_code, code.co_consts, code.co_names, read)).encode()
        )
    return digest.hexdigest()


def _marked(mark: str) -> Run:
    """Wrap `run` in a closure over `version`, so that edits invalidate numba's cache.

    The cache tracks one source file and closure contents, but the kernel spans several files.
    """

    def marked(
        asked: Asked,
        told: Told,
        live: Live,
        following: Next,
        supply: Supply,
        limits: Limits,
        leaves: Ranked,
        onlookers: Onlookers,
    ) -> tuple[int, int, int]:
        assert len(mark) > 0, "the closure must capture the version"
        return run(asked, told, live, following, supply, limits, leaves, onlookers)

    return marked


class Kernel:
    """Holds the loaded kernel. While `run` is None, all commands take the slow path."""

    def __init__(self) -> None:
        self.run: Run | None = None

    def load(self) -> bool:
        """Compile the kernel or load it from the disk cache. Return False without numba.

        Loading changes no decisions. It costs about half a second and 60 MB, so only processes that
        apply commands should do it.
        """
        if self.run is None:
            try:
                import numba
                from numba.extending import register_jitable
            except ImportError:
                return False
            of_demands = (demand_of, is_same, has_room, came, take_next)
            of_table = (given_back, begin, end, is_first, list_under)
            of_leases = (*of_table, home_of, find, put, refill, take, hang, unhang, note, forget)
            of_onlookers = (helps, makes_room, passes, beside_promises, reckon)
            of_supply = (allowed, placed, provider_for, node_for, charge, charge_quotas, passed_on)
            parts = (run, *of_supply, *of_onlookers, *of_leases, *node_index.COMPILED, *of_demands)
            # The kernel allocates no arrays, so disable numba's costly per-call reference counting.
            bare: dict[str, Any] = {"_nrt": False, "forceinline": True}
            for part in parts:
                register_jitable(**bare)(part)
            compiled = numba.njit(cache=True, **bare)(_marked(mark_of(parts)))
            _try_out(compiled)  # Compile now, not during the first batch.
            for each in LOOPS:
                each.compile(numba)
            self.run = compiled
        return True


KERNEL = Kernel()
"""The process-wide kernel."""
