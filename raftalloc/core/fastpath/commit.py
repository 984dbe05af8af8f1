"""Finish a kernel run: update the state that is not held in arrays, and build events.

This is the columnar counterpart of `evolve.allocations`. `advance` follows each kernel call, and
`finish_run` follows the last. Wherever order is visible in the state, as in the reuse of freed strings
and rows, it follows command order.

A run has one item per command, per grant, per release or per part. Strings in events are indices
into the batch's `EventStrings`.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask, broadcast, is_broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.encoding.results import EVENTS, EventColumns, OutcomeColumns
from raftalloc.core.evolve import search_wakeups
from raftalloc.core.fastpath.answers import TypeIds, interleave_events, record_outcomes
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.fastpath.kernel_arrays import NAME_COLUMNS, KernelInput, KernelOutput
from raftalloc.core.fastpath.strings import EventStrings
from raftalloc.core.model.events import RELEASED, Ended, Granted
from raftalloc.core.model.nested import encode_nested
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.state.quotas.tenancy import in_tenant
from raftalloc.core.state.root import State
from raftalloc.core.throttle.grants import is_rate, update_index

_GRANTED = EVENTS.type_ids[Granted]
_ENDED = EVENTS.type_ids[Ended]
_REQUIRED_NAMES = NAME_COLUMNS.index("again")
"""Every allocation has the `NAME_COLUMNS` before this position. The others are 0 if unset."""
_DEVICE_MASK_BITS = 64
_EMPTY = np.zeros(0, np.int64)

_Index = slice | Mask


@dataclass(frozen=True, slots=True, eq=False)
class Run:
    """Consecutive eligible commands of a batch, starting at `row`.

    `grant_slice` and `release_slice` locate them in the batch's Allocate and Release columns.
    """

    batch: Batch
    row: int
    grant_slice: slice
    release_slice: slice
    inputs: KernelInput
    outputs: KernelOutput
    is_gang: bool = False

    @property
    def is_release(self) -> Mask:
        """Mask of the commands that are releases, shape (commands,)."""
        releases: Mask = self.inputs.is_release
        return releases

    def prefix(self, count: int) -> Run:
        """Return a view of the first `count` commands."""
        return self.between(0, count)

    def between(self, start: int, stop: int) -> Run:
        """Return a view of commands [start, stop)."""
        if stop - start == len(self.is_release):
            return self
        releases = slice(
            int(np.count_nonzero(self.is_release[:start])),
            int(np.count_nonzero(self.is_release[:stop])),
        )
        grants = slice(start - releases.start, stop - releases.stop)
        starts = self.inputs.starts[grants.start : grants.stop + 1]
        parts = slice(starts.item(0), starts.item(-1))
        return Run(
            self.batch,
            self.row + start,
            _shift(grants, self.grant_slice.start),
            _shift(releases, self.release_slice.start),
            *self._select(slice(start, stop), releases, grants, parts, starts - parts.start),
        )

    def compress(self, is_kept: Mask, batch: Batch) -> Run:
        """Return a copy of the commands in a mask, as the whole of a `batch` that has only those."""
        releases = is_kept[self.is_release]
        grants = is_kept[~self.is_release]
        parts = grants.repeat(np.diff(self.inputs.starts))
        return Run(
            batch,
            0,
            slice(0, batch.allocate.count),
            slice(0, batch.release.count),
            *self._select(is_kept, releases, grants, parts, batch.parts_before),
        )

    def _select(
        self, commands: _Index, releases: _Index, grants: _Index, parts: _Index, starts: Column
    ) -> tuple[KernelInput, KernelOutput]:
        """Index each kernel array by what it has one item for. `starts` replaces the input's."""
        inputs = KernelInput(
            is_release=self.inputs.is_release[commands],
            allocation_ids=self.inputs.allocation_ids[releases],
            tokens=self.inputs.tokens[releases],
            agents=self.inputs.agents[releases],
            principals=self.inputs.principals[releases],
            quotas=self.inputs.quotas[grants],
            priority=self.inputs.priority[grants],
            duration_ms=self.inputs.duration_ms[grants],
            lease_ttl_ms=self.inputs.lease_ttl_ms[grants],
            filters=self.inputs.filters[grants],
            starts=starts,
            kinds=self.inputs.kinds[parts],
            amounts=self.inputs.amounts[parts],
        )
        outputs = KernelOutput(
            subjects=self.outputs.subjects[commands],
            tokens=self.outputs.tokens[commands],
            rows=self.outputs.rows[grants],
            nodes=self.outputs.nodes[grants],
            devices=self.outputs.devices[grants],
            expires_ms=self.outputs.expires_ms[grants],
            ends_ms=self.outputs.ends_ms[grants],
            suppliers=self.outputs.suppliers[parts],
            released_nodes=self.outputs.released_nodes[releases],
            released_ends_ms=self.outputs.released_ends_ms[releases],
            names=self.outputs.names[releases],
        )
        return inputs, outputs


def _shift(selection: slice, offset: int) -> slice:
    return slice(selection.start + offset, selection.stop + offset)


def advance(state: State, run: Run) -> None:
    """Update the counters and tombstones, which the next command may read, for applied commands."""
    outputs = run.outputs
    allocations = state.allocations
    if len(outputs.rows) or len(run.inputs.allocation_ids):
        search_wakeups.wake_all(state)
    state.next_id += len(outputs.rows)
    state.token += len(outputs.rows)
    allocations.timed_count += int(np.count_nonzero(outputs.ends_ms))
    if count := len(run.inputs.allocation_ids):
        reasons = broadcast(allocations.tombstones.intern_reason(RELEASED), count)
        record_ends(state, run.inputs.allocation_ids, outputs, reasons)


def record_ends(state: State, ids: Column, outputs: KernelOutput, reasons: Column) -> None:
    """Uncount ended allocations and add their tombstones, given the ID of each reason."""
    state.allocations.timed_count -= int(np.count_nonzero(outputs.released_ends_ms))
    state.allocations.tombstones.add_batch(ids, reasons, state.now_ms)


def finish_run(state: State, run: Run, count: int) -> tuple[EventColumns, OutcomeColumns]:
    """Finish the `count` commands that the kernel applied; return events and outcomes."""
    run = run.prefix(count)
    type_ids, events, outcomes = update_state(state, run)
    selection = slice(run.row, run.row + count)
    answered = record_outcomes(state, run.batch, selection, outcomes)
    return interleave_events(run.batch, selection, type_ids, events, answered), outcomes


def update_state(
    state: State, run: Run
) -> tuple[TypeIds, dict[int, RecordColumns], OutcomeColumns]:
    """Update the strings and derived counts of a run's allocations.

    Return each command's event type, the events by type, and the outcomes.
    """
    outputs = run.outputs
    releases = run.is_release
    strings = run.batch.strings
    # Resolve node ids in one call, because the three lists mostly name the same nodes.
    nodes = strings.add(
        np.concatenate([outputs.released_nodes, outputs.nodes, outputs.suppliers]),
        state.fleet.ids_for_rows,
    )
    release_count = len(outputs.released_nodes)
    events = {}
    if len(outputs.rows):
        granted_nodes = nodes[release_count : len(releases)]
        suppliers = nodes[len(releases) :]
        events[_GRANTED] = _finish_grants(state, run, granted_nodes, suppliers)
    if release_count:
        agents = strings.remap_field(run.batch.release, "agent_id", run.release_slice)
        reasons = strings.add_constant(RELEASED, release_count)
        events[_ENDED] = finish_releases(
            state,
            run.inputs.allocation_ids,
            outputs,
            strings,
            reasons,
            agents,
            nodes[:release_count],
        )
    status = np.where(releases, DONE, GRANTED)
    outcomes = OutcomeColumns(
        status, outputs.subjects, broadcast(1, len(releases)), outputs.tokens, state.index
    )
    type_ids = np.where(releases, np.uint8(_ENDED), np.uint8(_GRANTED))
    return type_ids, events, outcomes


def _build_events(
    type_id: int, count: int, strings: EventStrings, **streams: Column | tuple[Column, ...]
) -> RecordColumns:
    """Build events of one type. A bare column stands for a one-stream field."""
    normalized = {
        name: stream if isinstance(stream, tuple) else (stream,) for name, stream in streams.items()
    }
    return RecordColumns(EVENTS.layouts[type_id], count, strings.table, normalized)


def finish_releases(
    state: State,
    ids: Column,
    outputs: KernelOutput,
    strings: EventStrings,
    reasons: Column,
    agents: Column,
    nodes: Column,
) -> RecordColumns:
    """Release the strings of ended allocations and return `Ended` events.

    `reasons`, `agents` and `nodes` hold one index into `strings` per id.
    """
    names = outputs.names[:, :_REQUIRED_NAMES]
    optional = outputs.names[:, _REQUIRED_NAMES:]
    workflows = strings.add(names[:, NAME_COLUMNS.index("workflow")], state.strings.texts)
    types = names[:, NAME_COLUMNS.index("agent_type")]
    if state.quotas.implicit_count:
        for agent_type in state.strings.texts(distinct(types)[0]):
            state.quotas.mark_used(agent_type, state.now_ms)
    if state.templates.watched:
        _count_watched(state, strings, workflows, types, state.strings.text, -1)
    if index := state.throttle.rate_holders:
        update_index(state, [each for each in ids.tolist() if each in index.owners])
    state.strings.release_all(names.reshape(-1))
    if np.count_nonzero(optional):
        state.strings.release_all(optional[optional != 0])
    return _build_events(
        _ENDED,
        len(ids),
        strings,
        allocation_id=ids,
        reason=reasons,
        agent_id=agents,
        workflow_id=workflows,
        node_id=nodes,
    )


def _finish_grants(state: State, run: Run, nodes: Column, suppliers: Column) -> RecordColumns:
    """Intern the strings of new allocations and return `Granted` events.

    `nodes` and `suppliers` are indices into the batch's strings.
    """
    batch = run.batch
    grants = run.grant_slice
    inputs = run.inputs
    outputs = run.outputs
    allocate = batch.allocate
    strings = batch.strings
    count = len(nodes)
    agents, types, workflows = (
        strings.remap_field(allocate, name, grants)
        for name in ("agent_id", "agent_type", "workflow_id")
    )
    principals = strings.remap_field(
        batch.origins, "principal", slice(run.row, run.row + len(run.is_release))
    )
    # Slicing keeps a constant column constant, which is cheaper to encode.
    principals = principals[:count] if is_broadcast(principals) else principals[~run.is_release]
    names = [agents, types, workflows, principals]
    optional = {}
    if batch.forms:
        saved = batch.forms.saved
        optional["wish"] = strings.add(
            batch.forms.indices[grants],
            lambda forms: [encode_nested(saved[form]) for form in forms],
        )
    _intern_strings(state, outputs.rows, strings, names, optional.get("wish"))
    if not allocate.is_all_default("protected"):
        is_protected = allocate.column("protected")[grants]
        optional["protected"] = is_protected
        state.allocations.table.columns["protected"][outputs.rows[is_protected != 0]] = 1
    if state.rules.revocable_ends and state.reservations.any_upcoming():
        is_imposed = (outputs.ends_ms > 0) & (inputs.duration_ms == 0)
        optional["end_imposed"] = is_imposed.astype(np.int64)
        state.allocations.mark_imposed(outputs.rows[is_imposed], is_imposed=True)
    # `advance` has already counted these grants.
    ids = np.arange(state.next_id - count, state.next_id)
    tokens = np.arange(state.token + 1 - count, state.token + 1)
    if state.templates.watched:
        _count_watched(state, strings, workflows, types, strings.table.__getitem__, +1)
    if state.throttle.rate_holders:
        ids_by_part = ids.repeat(np.diff(inputs.starts))
        update_index(state, ids_by_part[is_rate(state, inputs.kinds)].tolist())
    if state.pools.idle:
        state.pools.mark_used(state.fleet.ids_for_rows(np.unique(outputs.nodes).tolist()))
    lengths, kinds, _ = allocate.streams["demand"]
    lengths = lengths[grants]
    zeros = broadcast(0, count)
    return _build_events(
        _GRANTED,
        count,
        strings,
        allocation_id=ids,
        request_id=ids,
        agent_id=agents,
        agent_type=types,
        workflow_id=workflows,
        principal=principals,
        priority=allocate.column("priority")[grants],
        demand=(
            lengths,
            strings.remap(kinds[batch.demand_slice(grants)], allocate.string_table),
            inputs.amounts,
        ),
        node_id=nodes,
        suppliers=(lengths, suppliers),
        devices=_list_devices(state, run),
        token=tokens,
        expires_ms=outputs.expires_ms,
        ends_ms=outputs.ends_ms,
        lease_ttl_ms=allocate.column("lease_ttl_ms")[grants],
        reservation_id=zeros,
        waited_ms=zeros,
        **optional,
    )


def _list_devices(state: State, run: Run) -> tuple[Column, Column, Column]:
    """Return the streams of `Granted.devices`: counts, numbers as strings, and units."""
    inputs = run.inputs
    masks = run.outputs.devices  # One bit for each GPU of the grant's node.
    (gpu_grants,) = masks.nonzero()
    if not len(gpu_grants):
        return broadcast(0, len(masks)), _EMPTY, _EMPTY
    bits = np.unpackbits(masks[gpu_grants].view(np.uint8), bitorder="little")
    (set_bits,) = bits.nonzero()
    # For each granted device: its grant's position in `gpu_grants`, and its number on the node.
    owners, device_numbers = np.divmod(set_bits, _DEVICE_MASK_BITS)
    gpu_amounts = inputs.amounts[inputs.kinds == state.kinds.column(GPU)]
    units_per_device = np.minimum(gpu_amounts, DEVICE_UNITS)
    device_counts = np.bincount(gpu_grants[owners], minlength=len(masks))
    device_names = run.batch.strings.add(device_numbers, lambda numbers: list(map(str, numbers)))
    return device_counts, device_names, units_per_device[owners]


def _intern_strings(
    state: State, rows: Column, strings: EventStrings, names: list[Column], saved: Column | None
) -> None:
    """Intern the names and saved requests of new allocations, and store their IDs in `rows`.

    Interning goes allocation by allocation, so that strings get the same IDs as on the slow path.
    """
    columns = state.allocations.table.columns
    if saved is None:
        row_major_names = np.array(names).T.reshape(-1)
        ids = state.strings.acquire_all(strings.table, row_major_names).reshape(len(rows), -1)
    else:
        saved_indices, inverse = distinct(saved)
        has_saved = np.array([bool(strings.table[index]) for index in saved_indices])[inverse]
        ids = np.array([*names, saved]).T
        is_interned = np.ones(ids.shape, np.bool_)
        is_interned[:, -1] = has_saved  # An empty saved request is stored as 0.
        ids[is_interned] = state.strings.acquire_all(strings.table, ids[is_interned])
        columns["wish"][rows[has_saved]] = ids[has_saved, -1]
    for position, name in enumerate(NAME_COLUMNS[:_REQUIRED_NAMES]):
        columns[name][rows] = ids[:, position]


def _count_watched(
    state: State,
    strings: EventStrings,
    workflows: Column,
    types: Column,
    type_name: Callable[[int], str],
    sign: int,
) -> None:
    """Update the live counts of watched workflows. `tenant_guard` keeps them above zero."""
    for index in distinct(workflows)[0]:
        for tenant, watched in state.templates.watched.get(strings.table[index], {}).items():
            type_ids, counts = np.unique(types[workflows == index], return_counts=True)
            agent_types = map(type_name, type_ids.tolist())
            is_inside = [in_tenant(state, tenant, agent_type) for agent_type in agent_types]
            watched.live += sign * int(counts[is_inside].sum())
