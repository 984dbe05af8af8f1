"""Replay stored event blocks onto a state, verifying the hash chain.

`fold_block` applies the stored events one by one. It is authoritative, but about ten times slower
than deciding a batch on the fast path. `Replayer` therefore decides batches again and compares the
results: identical events imply an identical state.
"""

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core import machine
from raftalloc.core.codec.entries import (
    Block,
    count_events,
    decode_block,
    decode_entry,
    decode_events,
    encode_events,
    next_chain,
)
from raftalloc.core.encoding.results import SETTLED, EventColumns, OutcomeColumns, Outcomes
from raftalloc.core.fastpath.job_arrays import count_requested
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.events import Ended, EntrySkipped, EventRecord
from raftalloc.core.model.records import GRANTED
from raftalloc.core.state.root import NewerRules
from raftalloc.errors import DataDirectoryError
from raftalloc.service.fsm.kernel_cache import load_cached
from raftalloc.service.fsm.kernel_work import count_kernel_work

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.model.commands import Entry
    from raftalloc.core.state.root import State

KERNEL_LOAD_COMMANDS: Final = 5_000
"""Number of batched commands above which loading the compiled kernel is cheaper than folding."""
BULK_END_MIN: Final = 64
"""Treat an entry that ends this many allocations, such as a mass lease expiry, as a batch."""
REPLAY_COST_MAX: Final = 400_000
"""Replay cost that triggers a snapshot, in batched commands: one or two seconds of work."""
SLOW_COMMAND_COST: Final = 50
"""Cost of a slow-path command, or of starting a fast-path run, in batched commands (0.25 ms)."""
SLOW_ENTRY_COST: Final = 150
"""Fixed cost of a slow-path entry, apart from its commands, in batched commands (0.75 ms)."""
SLOW_MEMBER_COST: Final = 8
"""Cost of each additional allocation in a slow-path grant, in batched commands (0.04 ms)."""
ALLOCATIONS_PER_COST_UNIT: Final = 8
"""Large snapshots cost more, so allow one extra unit of replay per this many allocations."""


class DecidedOtherwise(Exception):
    """Deciding a batch again did not reproduce its stored events. The state is now invalid."""

    def __init__(self, index: int) -> None:
        super().__init__(f"decision mismatch in the batch at index {index}")
        self.index = index


class ReplayCost:
    """Estimated work to replay the entries after the newest snapshot."""

    def __init__(self) -> None:
        self._cost = 0

    def add(self, applied: machine.ApplyResult) -> None:
        """Add the cost of an entry, which may mix fast-path and slow-path commands."""
        self.add_entry_overhead(applied.events)
        outcomes = applied.outcomes
        for part in outcomes.parts if isinstance(outcomes, Outcomes) else (outcomes,):
            if isinstance(part, OutcomeColumns):
                self._cost += (1 + len(part.rejections)) * SLOW_COMMAND_COST + int(part.count.sum())
            else:
                granted = [outcome.count for outcome in part if outcome.status == GRANTED]
                self.add_slow_path(len(part), sum(granted) - len(granted))

    def add_slow_path(self, commands: int, members: int) -> None:
        """Add slow-path work. `members` counts the job array members after the first."""
        self._cost += commands * SLOW_COMMAND_COST + members * SLOW_MEMBER_COST

    def add_entry_overhead(self, events: Sequence[EventRecord]) -> None:
        """Add the work that no command caused. A single `Tick` can end thousands of allocations."""
        if isinstance(events, EventColumns):
            self._cost += int(np.count_nonzero(events.causes == SETTLED))
        else:
            settled = [record.cause for record in events].count(SETTLED)
            self._cost += SLOW_ENTRY_COST + settled * SLOW_MEMBER_COST

    def needs_snapshot(self, live: int) -> bool:
        """Return whether replay is slow enough to justify a snapshot of `live` allocations."""
        return self._cost > REPLAY_COST_MAX + live // ALLOCATIONS_PER_COST_UNIT


class Replayer:
    """Replays blocks. After `DecidedOtherwise`, reload the state and use `redecide=False`."""

    def __init__(self, state: State, chain: bytes, *, redecide: bool = True) -> None:
        """Start from `state`. `redecide` assumes that this build reproduces the stored decisions."""
        self.state = state
        self.chain = chain
        self.cost = ReplayCost()
        self._redecide = redecide
        self._commands = 0

    def apply_block(self, index: int, data: bytes) -> None:
        """Apply the next block. Raises `DataDirectoryError` or `DecidedOtherwise`."""
        block = _decode_and_verify(self.chain, index, data)
        entry = _try_decode_entry(block)
        commands = entry.envelopes if entry is not None else ()
        size = max(len(commands), count_requested(commands))
        batch_size = 0
        if entry is not None and self._redecide:
            batch_size = count_kernel_work(commands) or _count_bulk_ends(block)
        if entry is not None and batch_size and self._try_load_kernel(batch_size):
            self.cost.add(_decide_and_compare(self.state, entry, block))
        else:
            self.cost.add_entry_overhead(_apply_events(self.state, block))
            self.cost.add_slow_path(len(commands), size - len(commands))
        self.chain = block.chain

    def _try_load_kernel(self, commands: int) -> bool:
        """Return whether the kernel is available, loading it once enough commands justify it."""
        self._commands += commands
        try:
            return KERNEL.run is not None or (
                self._commands > KERNEL_LOAD_COMMANDS and load_cached()
            )
        except Exception:  # noqa: BLE001 - numba's cache is empty or unusable; folding gives the same state
            self._redecide = False
            return False


def has_many_batches(entries: Iterable[bytes]) -> bool:
    """Return whether encoded entries have enough batched commands to repay loading the kernel."""
    batched = 0
    for data in entries:
        try:
            commands = decode_entry(data).envelopes
        except ValueError:
            continue  # A skipped entry, or one written by another version.
        batched += count_kernel_work(commands)
        if batched > KERNEL_LOAD_COMMANDS:
            return True
    return False


def fold_block(state: State, chain: bytes, index: int, data: bytes) -> bytes:
    """Apply a block's events and return the new hash chain.

    Raises `DataDirectoryError` if the block is corrupt or does not extend `chain`.
    """
    block = _decode_and_verify(chain, index, data)
    _apply_events(state, block)
    return block.chain


def _decode_and_verify(chain: bytes, index: int, data: bytes) -> Block:
    try:
        block = decode_block(data)
    except ValueError as error:
        raise DataDirectoryError(f"the event store is damaged at index {index}: {error}") from error
    expected_chain = next_chain(chain, index, block.entry, block.events)
    if block.index != index or block.chain != expected_chain:
        raise DataDirectoryError(
            f"the event store is damaged at or before index {index}: the hash chain is broken; "
            "move the events directory away and restart to rebuild it from the journal"
        )
    return block


def _try_decode_entry(block: Block) -> Entry | None:
    """Return the block's log entry, or None if it was skipped or cannot be decoded."""
    try:
        return None if count_events(block.events, EntrySkipped) else decode_entry(block.entry)
    except ValueError:
        return None  # Written by another version; the events are enough to replay it.


def _count_bulk_ends(block: Block) -> int:
    count = count_events(block.events, Ended)
    return count if count >= BULK_END_MIN else 0


def _decide_and_compare(state: State, entry: Entry, block: Block) -> machine.ApplyResult:
    try:
        applied = machine.apply(state, entry, block.index)
    except Exception as error:
        raise DecidedOtherwise(block.index) from error
    if encode_events(applied.events) != block.events:
        raise DecidedOtherwise(block.index)
    return applied


def _apply_events(state: State, block: Block) -> Sequence[EventRecord]:
    index = block.index
    try:
        events = decode_events(block.events)
    except ValueError as error:
        raise DataDirectoryError(f"the event store is damaged at index {index}: {error}") from error
    try:
        machine.fold(state, events, index=index, at_ms=block.at_ms)
    except NewerRules as error:
        raise DataDirectoryError(
            f"event store index {index}: {error}; install the version that the other replicas run"
        ) from error
    except Exception as error:
        # The events do not fit the preceding state, so it was corrupt when they were decided.
        raise DataDirectoryError(
            f"the event store is inconsistent at index {index} ({error!r}); "
            "move the events directory away and restart to rebuild it from the journal"
        ) from error
    return events
