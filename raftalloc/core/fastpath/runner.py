"""Drive the fast path over runs of consecutive eligible commands.

`apply_run` is the entry point. For each run:

1. `eligibility` and `queue_guard` decide how many commands can be batched.
2. `prepare_run` converts them to arrays, after `job_arrays` has expanded any job arrays.
3. `kernel` places and charges them, within the limits checked by `quota_guard`.
4. `commit` updates the rest of the state and builds the events and outcomes.

Renewals need no kernel and go to `renewals`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, are_within
from raftalloc.core.encoding.blocks import Asks
from raftalloc.core.encoding.results import Happenings, Log
from raftalloc.core.fastpath import commit, job_arrays, kernel_arrays, quota_guard, renewals
from raftalloc.core.fastpath.eligibility import Batch, is_plain, is_settled, new_attempts
from raftalloc.core.fastpath.gangs import all_fit
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.fastpath.queue_guard import may_look_on, onlookers, overtaking, standing
from raftalloc.core.fastpath.quota_guard import limits_of
from raftalloc.core.model.commands import COUNT_MAX, Allocate, Asked, Command, Origin
from raftalloc.core.model.quantities import NODE, scope_of
from raftalloc.core.state.node_index import NOT_RANKED, Ranked
from raftalloc.core.state.quotas import Quotas
from raftalloc.core.state.root import State

RUN_MIN: Final = 8
"""Shorter runs do not repay the setup cost."""
RANKED_MIN: Final = 64
"""Minimum number of both requests and nodes for which the sorted node index pays off."""


def is_batch(asked: Sequence[Asked]) -> bool:
    """Return whether an entry is columnar or contains a large job array or gang."""
    return isinstance(asked, Asks) or any(has_many(one.command) for one in asked)


def has_many(command: Command) -> bool:
    """Return whether a request has enough members to be batched on its own."""
    if not isinstance(command, Allocate) or command.reservation_id:
        return False
    return command.count > RUN_MIN


def batch_of(asked: Sequence[Asked]) -> Batch | None:
    """Classify an entry's commands; return None if it is too small or no kernel is loaded."""
    return Batch(Asks.of(asked)) if KERNEL.run is not None and is_batch(asked) else None


def carry_out(state: State, batch: Batch, row: int, log: Log) -> int:
    """Apply commands from `row` on and return the count; 0 means take the slow path.

    Call this after `settle`. A run includes only commands between which `settle` would do nothing.
    """
    if row < batch.alone:
        return 0
    if batch.renewals[row]:
        return _renew(state, batch, row, log)
    stop = min(batch.until.item(row), row + batch.most)
    if batch.sizes is not None and (batch.sizes[row:stop] > 1).any():
        return _carry_out_arrays(state, batch, row, batch.sizes[row:stop], log)
    if stop - row < RUN_MIN or not is_plain(state):
        return 0
    if not may_look_on(state):
        batch.go_alone(row, 1)
        return 0
    run = prepared(state, batch, row, stop)
    together = going_together(state, run)
    if together < RUN_MIN:
        batch.go_alone(row, RUN_MIN)
        return 0
    run, stop = run.first(together), row + together
    done = decide(state, run)
    if done == stop - row:
        batch.most, batch.pause = 2 * batch.most, 0
    else:
        batch.go_alone(row + done, 1, done)
    if done:
        log.carry_on(*commit.carry_on(state, run, done))
    return done


def goes_together(state: State) -> bool:
    """Return whether requests and releases can take the fast path in this state."""
    return is_plain(state) and may_look_on(state)


def _renew(state: State, batch: Batch, row: int, log: Log) -> int:
    if not is_settled(state):
        return 0
    stop = min(batch.until.item(row), row + batch.most)
    if stop - row < RUN_MIN:
        return 0
    done = renewals.carry_out(state, batch, row, stop, log)
    if done == stop - row:
        batch.most, batch.pause = 2 * batch.most, 0
    else:
        batch.go_alone(row + done, 1, done)
    return done


def _carry_out_arrays(state: State, batch: Batch, row: int, sizes: Column, log: Log) -> int:
    """Apply a run with job arrays and return the number of completed commands.

    The next command may be left partly started.
    """
    # Each member takes an input row, so cap the total at the size of the largest job array.
    sizes = sizes[: np.searchsorted(sizes.cumsum(), COUNT_MAX, "right")]
    if sizes.sum() < RUN_MIN or not goes_together(state):
        return 0
    new = new_attempts(state, batch, row, row + len(sizes))
    its = job_arrays.members_of(batch, row, sizes[:new])
    run, started = _decided(state, its)
    done = 0
    if started:
        happened, answers = job_arrays.carry_on(state, its, run, started)
        log.carry_on(happened, answers)
        done = len(answers.status)
    if done == len(sizes):
        batch.most, batch.pause = 2 * batch.most, 0
    else:
        batch.go_alone(row + done, RUN_MIN if started < RUN_MIN else 1)
        batch.started = row + done, started - int(its.sizes[:done].sum())
    return done


def start_others(state: State, asked: Asked, row: int, before: int, log: Log) -> int:
    """Start further members of a job array until one does not fit; return the count.

    The slow path has just started the first `already_started`, which may have created the quota or
    used up the capacity. `row` is the command's index in its entry.
    """
    its = _members_behind(state, asked, before)
    if its is None:
        return 0
    run, started = _decided(state, its)
    if started:
        happened, _ = job_arrays.carry_on(state, its, run, started)
        log.tell(Happenings(happened.rows, happened.causes + row))
    return started


def start_gang(state: State, asked: Asked, row: int, log: Log) -> bool:
    """Start all members of a gang or none, and return whether they started."""
    its = _members_behind(state, asked, 0)
    if its is None:
        return False
    run = prepared(state, its.apart, 0, len(its.apart.grants))
    count = len(run.releases)
    if going_together(state, run) < count or not all_fit(state, run):
        return False
    started = decide(state, run)
    assert started == count, "the kernel started only part of a gang"
    happened, _ = job_arrays.carry_on(state, its, run, started)
    log.tell(Happenings(happened.rows, happened.causes + row))
    return True


def _members_behind(state: State, asked: Asked, before: int) -> job_arrays.Members | None:
    """Expand a request's unstarted members, or return None if they are ineligible."""
    assert isinstance(asked.command, Allocate), "only Allocate has members"
    if not goes_together(state):
        return None
    alone = replace(asked.command, gang=False)
    batch = Batch(Asks.of([Asked(alone, Origin(asked.origin.principal))]))
    if not batch.until[0]:
        return None
    return job_arrays.members_of(batch, 0, np.array([alone.count - before]), before)


def _decided(state: State, its: job_arrays.Members) -> tuple[commit.Run, int]:
    """Run the kernel on expanded members; return the run and the number applied."""
    run = prepared(state, its.apart, 0, len(its.apart.grants))
    run = run.first(going_together(state, run))
    return run, decide(state, run) if len(run.releases) else 0


def prepared(state: State, batch: Batch, row: int, stop: int) -> commit.Run:
    """Convert commands [row, stop) to the writable arrays that the kernel requires."""
    grants = slice(batch.grants_before.item(row), batch.grants_before.item(stop))
    given = slice(batch.releases_before.item(row), batch.releases_before.item(stop))
    releases = batch.releases[row:stop].copy()
    find, release, allocate = state.names.finding, batch.release, batch.allocate
    principals = batch.origins.translate("principal", find, slice(row, stop))
    parts = batch.parts(grants)
    asked = kernel_arrays.Asked(
        releases,
        release.column("allocation_id")[given].copy(),
        release.column("token")[given].copy(),
        release.translate("agent_id", find, given),
        principals[releases],
        allocate.translate("agent_type", partial(_quota_of, state.quotas), grants),
        allocate.column("priority")[grants].copy(),
        allocate.column("duration_ms")[grants].copy(),
        allocate.column("lease_ttl_ms")[grants].copy(),
        batch.parts_before[grants.start : grants.stop + 1] - parts.start,
        batch.translate_kinds(grants, state.kinds.column),
        allocate.streams["demand"][2][parts].copy(),
    )
    told = kernel_arrays.nothing_told(len(asked.quotas), len(asked.kinds), len(asked.idents))
    return commit.Run(batch, row, grants, given, asked, told)


def _quota_of(quotas: Quotas, agent_type: str) -> int:
    """Return the quota row, or -1 if it is missing, or is implicit where that is forbidden."""
    row = quotas.row(agent_type)
    return -1 if row >= 0 and quotas.implicit[row] and quotas.refuses_unknown() else row


def going_together(state: State, run: commit.Run) -> int:
    """Count the leading commands that pass every check possible before the kernel runs."""
    together = new_attempts(state, run.batch, run.row, run.row + len(run.releases))
    quotas, kinds, starts = run.asked.quotas, run.asked.kinds, run.asked.starts
    if not (are_within(quotas, 0) and are_within(kinds, 0)):
        known = quotas >= 0
        known[np.repeat(np.arange(len(known)), np.diff(starts))[kinds < 0]] = False
        together = min(together, np.flatnonzero(~run.releases).item(known.argmin()))
    return overtaking(state, run.first(together)) if together and state.queue.requests else together


def decide(state: State, run: commit.Run) -> int:
    """Run the kernel within per-agent limits and budgets; return the number applied."""
    waiting = onlookers(state, run)
    if not quota_guard.is_on(state):
        return run_kernel(state, run.asked, run.told, waiting)
    admitted = quota_guard.admit(state, run)
    run = run.first(len(admitted))
    done = run_kernel(state, run.asked, run.told, waiting) if admitted else 0
    quota_guard.conclude(state, admitted, done)
    return done


def run_kernel(
    state: State,
    asked: kernel_arrays.Asked,
    told: kernel_arrays.Told,
    waiting: kernel_arrays.Onlookers,
) -> int:
    """Call the kernel and update counters and caches; return the number of commands applied."""
    assert KERNEL.run is not None, "the kernel is not loaded"
    leases, matrix, quotas = state.leases, state.fleet.matrix, state.quotas
    # Save rows for open snapshots first: growing may leave the hash index empty until the kernel
    # rehashes it.
    leases.keep_run(asked.idents)
    outgrown = leases.make_room(len(asked.quotas), len(state.fleet.ids))
    supply = _supply(state)
    leaves = _leaves(state, supply, asked)
    before = quotas.used.copy() if quotas.past.on else None
    following = kernel_arrays.Next(state.next_id, state.token + 1, state.index, state.now_ms)
    done, free_count, high = KERNEL.run(
        asked,
        told,
        kernel_arrays.live_of(leases, outgrown),
        following,
        supply,
        limits_of(state),
        leaves,
        waiting,
    )
    matrix.changes = supply.changes
    if leaves is not NOT_RANKED:
        state.fleet.ranking.end(matrix)
    leases.carried_on(free_count, high)
    if done:
        state.shares.clear()
        state.profiles.clear()
    if done and before is not None:
        _remember(quotas, before)
    return done


def _leaves(state: State, supply: kernel_arrays.Supply, asked: kernel_arrays.Asked) -> Ranked:
    """Return the node index, building it once linear scans have cost about as much as a sort."""
    fleet, ranking = state.fleet, state.fleet.ranking
    if fleet.node_count < RANKED_MIN:
        return NOT_RANKED
    leaves = ranking.resume(supply.standing, fleet.matrix, asked.kinds)
    if leaves is not None:
        return leaves
    ranking.unranked += len(asked.quotas)
    if ranking.unranked < RANKED_MIN:
        return NOT_RANKED
    return ranking.sort(supply.standing, supply.serial, fleet.matrix, asked.kinds)


@lru_cache(maxsize=8)
def _on_node(kinds: tuple[str, ...]) -> kernel_arrays.Mask:
    return np.array([scope_of(kind) == NODE for kind in kinds], np.bool_)


def _remember(quotas: Quotas, before: Column) -> None:
    """Add the run's net change per quota and kind to historical usage, at one timestamp."""
    for row, kind in np.argwhere(quotas.used != before).tolist():
        more = quotas.used.item(row, kind) - before.item(row, kind)
        quotas.past.charge((row,), kind, more)
    quotas.renew_past()


def _supply(state: State) -> kernel_arrays.Supply:
    fleet, matrix = state.fleet, state.fleet.matrix
    ready = [row for row in fleet.providers() if fleet.is_ready[row]]
    return kernel_arrays.Supply(
        len(fleet.ids),
        standing(state),
        fleet.serial,
        np.array(ready, np.int64),
        _on_node(tuple(state.kinds.names)),
        matrix.free,
        matrix.used,
        matrix.score,
        matrix.weights,
        np.asarray(fleet.allocations),
        matrix.changed,
        matrix.changes + 1,
    )
