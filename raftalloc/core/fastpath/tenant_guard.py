"""Stop a run before a draw from a shared reservation, a duration rule or a possible trigger."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.quota_guard import is_under
from raftalloc.core.quota import durations
from raftalloc.core.scheduler.reservations.draws import draw_rules
from raftalloc.core.state.root import State


def count_before_draw(state: State, run: Run) -> int:
    """Count the commands before the first request that a shared reservation has room for."""
    inputs = run.inputs
    reservations = state.reservations
    members: dict[int, list[int]] = {}
    for quota in work.counted(distinct(inputs.quotas)[0], 10):
        for name in state.tenant_names(state.quotas.names[quota]):
            for group_id in reservations.shared.get(name, ()):
                members.setdefault(group_id, []).append(quota)
    may_draw = np.zeros(len(inputs.quotas), np.bool_)
    for group_id, quotas in work.counted(members.items(), 50 + len(may_draw) // 20):
        group = reservations.groups[group_id]
        most = group.amounts.most_remaining()
        room = np.array([most.get(kind, 0) for kind in state.kinds.names])
        is_reserved = np.array([kind in most for kind in state.kinds.names])[inputs.kinds]
        is_covered = inputs.amounts <= room[inputs.kinds]
        drawn = draw_rules.of(state).drawn_kinds(state, group.amounts.reserved)
        is_covered |= np.array([kind not in drawn for kind in state.kinds.names])[inputs.kinds]
        fits = np.logical_and.reduceat(is_covered, inputs.starts[:-1])
        fits &= np.logical_or.reduceat(is_reserved, inputs.starts[:-1])
        ends_in_time = inputs.duration_ms <= group.first.until_ms - state.now_ms
        may_draw |= fits & ends_in_time & np.isin(inputs.quotas, quotas)
    return int(np.flatnonzero(~run.is_release)[may_draw].min(initial=len(run.is_release)))


def count_before_duration_rule(state: State, run: Run) -> int:
    """Count the commands before the first request that gets a default duration or is too long."""
    quotas, indices = distinct(run.inputs.quotas)
    rules = [durations.effective_rules(state, quota) for quota in work.counted(quotas, 5)]
    default_ms = np.array([each.default_ms for each in rules], np.int64)[indices]
    max_ms = np.array([each.max_ms for each in rules], np.int64)[indices]
    duration_ms = run.inputs.duration_ms
    is_affected = np.where(duration_ms > 0, (max_ms > 0) & (duration_ms > max_ms), default_ms > 0)
    return int(np.flatnonzero(~run.is_release)[is_affected].min(initial=len(run.is_release)))


def count_before_trigger(state: State, run: Run) -> int:
    """Count the commands before the first that might start or finish a watched workflow."""
    watched = state.templates.watched
    find = state.strings.fast_find
    numbers = {name: number for number, name in enumerate(watched)}
    workflows = np.full(len(run.is_release), -1)
    workflows[~run.is_release] = run.batch.allocate.map_strings(
        "workflow_id", lambda name: numbers.get(name, -1), run.grant_slice
    )
    rows = state.allocations.find_rows(run.inputs.allocation_ids)
    names, indices = distinct(state.allocations.table.columns["workflow"][rows].astype(np.int64))
    by_name = {find(name): number for name, number in numbers.items()}
    released = np.array([by_name.get(name, -1) for name in names], np.int64)[indices]
    workflows[run.is_release] = np.where(rows >= 0, released, -1)
    count = len(workflows)
    by_number = list(watched.values())
    for number in work.counted(distinct(workflows[workflows >= 0])[0], 10):
        for tenant, each in work.counted(by_number[number].items(), 10):
            is_counted = workflows == number
            if tenant:
                is_counted &= is_under(state, run, [state.quotas.row(tenant)])
            # Grants may be rejected, so only releases count.
            (positions,) = is_counted.nonzero()
            is_last = run.is_release[positions].cumsum() >= each.live
            count = int(positions[is_last].min(initial=count))
    return count


def is_watched(state: State, rows: Column) -> Mask:
    """Return a mask of the allocation rows whose workflow a conditional reservation waits for."""
    names = [state.strings.find(name) for name in state.templates.watched]
    return np.isin(state.allocations.table.columns["workflow"][rows], names)
