"""The amounts that allocations, reservations and plans count against derived kinds: `gpu:a100` or `disk.*`.

Invariant: these amounts are derived from what is held, and are never stored. A new derived
kind therefore counts the work that already runs. Work without cards, such as an unplaced allocation,
counts against every model that it lists.

The functions named `charged_*` return the derived amounts together with the ordinary ones.
"""

from collections import Counter

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Promised
from raftalloc.core.model.quantities import GPU, GPU_COLUMN, Vector
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State

Parts = list[tuple[int, int]]
"""`(kind column, amount)` pairs."""


def allocation_models(state: State, row: int) -> dict[int, int]:
    """Return an allocation's amounts by model column."""
    if not state.kinds.models:
        return {}
    allocations = state.allocations
    if devices := allocations.devices(row):
        units = allocations.get(row, "device_amount")
        return state.models_of_cards(allocations.get(row, "node"), dict.fromkeys(devices, units))
    gpu = sum(amount for kind, amount, _ in allocations.parts(row) if kind == GPU_COLUMN)
    if not gpu:
        return {}
    saved = decode_saved_request(state.strings.text(allocations.get(row, "wish")))
    return dict.fromkeys(state.kinds.model_columns(*saved.gpu_models), gpu)


def allocation_derived(state: State, row: int) -> dict[int, int]:
    """Return an allocation's amounts by derived column."""
    amounts = allocation_models(state, row)
    if state.kinds.sums:
        amounts |= state.kinds.sum_amounts(part[:2] for part in state.allocations.parts(row))
    return amounts


def undrawn_derived(state: State, reservation: Reservation) -> dict[int, int]:
    """Return the amounts by derived column that an open reservation holds and has not granted."""
    amounts = undrawn_models(state, reservation)
    if state.kinds.sums:
        undrawn = state.kinds.columns(tuple(reservation.remaining.items()))
        amounts |= state.kinds.sum_amounts(undrawn.items())
    return amounts


def undrawn_models(state: State, reservation: Reservation) -> dict[int, int]:
    """Return the amounts by model column that an open reservation holds and has not granted."""
    undrawn = reservation.remaining.get(GPU, 0)
    if not (undrawn and state.kinds.models):
        return {}
    held = state.reserved_models(reservation.event, reservation.devices)
    # After a move it holds all of its new cards, although some draws still run on the old ones.
    return {column: min(amount, undrawn) for column, amount in held.items() if amount}


def charged_parts(state: State, row: int) -> Parts:
    """Return everything that an allocation counts against its quota."""
    parts = [(kind, amount) for kind, amount, _ in state.allocations.parts(row)]
    return parts + list(allocation_derived(state, row).items())


def reserved_columns(state: State, row: int) -> list[int]:
    """Return the kinds that an allocation's reservation covers, if it is a draw. GPUs include their models."""
    reservation = state.reservations.by_id.get(state.allocations.get(row, "reservation_id"))
    columns = [state.kinds.column(kind) for kind in reservation.remaining] if reservation else []
    return [*columns, *state.kinds.models] if GPU_COLUMN in columns else columns


def unreserved_charges(state: State, row: int) -> Parts:
    """Return the `charged_parts` that no reservation covers."""
    omitted = [*reserved_columns(state, row), *state.kinds.sums]
    parts = [part for part in charged_parts(state, row) if part[0] not in omitted]
    return parts + list(state.kinds.sum_amounts(parts).items())


def unreserved_columns(state: State, rows: Column) -> tuple[Column, Column, Column]:
    """Flatten the `unreserved_charges` of many allocations, as `charged_columns` does."""
    owners, kinds, amounts = _columns_with_models(state, rows)
    is_kept = np.ones(len(owners), np.bool_)
    draws = np.flatnonzero(state.allocations.table.columns["reservation_id"][owners])
    for index in work.counted(draws.tolist(), 3):
        is_kept[index] = kinds.item(index) not in reserved_columns(state, owners.item(index))
    return _with_sums(state, owners[is_kept], kinds[is_kept], amounts[is_kept])


def charged_columns(state: State, rows: Column) -> tuple[Column, Column, Column]:
    """Flatten the `charged_parts` of many allocations into (row, kind, amount) arrays."""
    return _with_sums(state, *_columns_with_models(state, rows))


def _with_sums(
    state: State, owners: Column, kinds: Column, amounts: Column
) -> tuple[Column, Column, Column]:
    """Append one entry for each allocation and sum kind."""
    if not state.kinds.sums:
        return owners, kinds, amounts
    found = [(owners, kinds, amounts)]
    for column, summed in work.counted(state.kinds.sums.items(), 20 + len(owners) // 10):
        is_summed = np.isin(kinds, summed)
        holders, positions = np.unique(owners[is_summed], return_inverse=True)
        totals = np.zeros(len(holders), np.int64)
        np.add.at(totals, positions, amounts[is_summed])
        found.append((holders, np.full(len(holders), column), totals))
    owners, kinds, amounts = map(np.concatenate, zip(*found, strict=True))
    return owners, kinds, amounts


def _columns_with_models(state: State, rows: Column) -> tuple[Column, Column, Column]:
    owners, kinds, amounts, _, _ = state.allocations.all_parts(rows)
    if not state.kinds.models:
        return owners, kinds, amounts
    found = [(owners, kinds, amounts), *_model_columns(state, owners[kinds == GPU_COLUMN])]
    owners, kinds, amounts = map(np.concatenate, zip(*found, strict=True))
    return owners, kinds, amounts


def _model_columns(state: State, rows: Column) -> list[tuple[Column, Column, Column]]:
    """Return (row, kind, amount) arrays for allocations of GPUs."""
    columns = state.allocations.table.columns
    has_cards = columns["devices"][rows] != 0
    placed = rows[has_cards]
    numbers = np.arange(state.fleet.device_free.shape[1])
    is_held = (columns["devices"][placed][:, None] >> numbers) & 1
    found = []
    for column in work.counted(state.kinds.models, 20 + len(placed) // 10):
        if models := state.covered_models(column):
            is_covered = state.fleet.installed_mask(models)[columns["node"][placed]]
            amounts = (is_held * is_covered).sum(axis=1) * columns["device_amount"][placed]
            owners = placed[amounts > 0]
            found.append((owners, np.full(len(owners), column), amounts[amounts > 0]))
    for row in work.counted(rows[~has_cards].tolist(), 10):
        for column, amount in allocation_models(state, row).items():
            found.append((np.array([row]), np.array([column]), np.array([amount])))
    return found


def charged_by_plan(state: State, plan: Promised, omitted: tuple[str, ...] = ()) -> Vector:
    """Return everything that the members of a planned start or claim will count against their quota."""
    total = plan.total()
    if omitted:
        total = tuple(pair for pair in total if pair[0] not in omitted)
    total = state.kinds.with_sums(total)
    if not state.kinds.models:
        return total
    members = [(plan.demand, plan.gpu_models, plan.members - sum(r.count for r in plan.roles))]
    members += [(role.demand, role.gpu_models, role.count) for role in plan.roles]
    models = Counter[int]()
    for demand, names, count in members:
        for column in state.kinds.model_columns(*names):
            models[column] += dict(demand).get(GPU, 0) * count
    return total + state.kinds.vector(models)


def has_gpus(state: State, rows: Column) -> Mask:
    """Select the allocation rows that include GPUs."""
    # Unused positions hold column 0, which is not that of GPUs.
    found: Mask = (state.allocations.table.columns["kinds"][rows] == GPU_COLUMN).any(axis=1)
    return found


def limited_models(state: State, agent_type: str) -> list[int]:
    """Return the model columns that some quota on an agent type's path has a setting for."""
    if not state.kinds.models:
        return []
    quotas = state.quotas
    limited: dict[int, None] = {}
    for row in quotas.chain(quotas.charged_row(agent_type)):
        limited |= dict.fromkeys(quotas.effective_limits(row))
        if spec := quotas.specs.get(row):
            limited |= dict.fromkeys(map(state.kinds.column, spec.kinds))
    return [column for column in state.kinds.models if column in limited]
