"""Replay stored event blocks onto a state, verifying the hash chain.

`fold_block` applies the stored events one by one. It is authoritative, but about ten times slower
than deciding a batch on the fast path. `Replayer` therefore decides batches again and compares the
results: identical events imply an identical state.
"""

from __future__ import annotations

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
from raftalloc.core.encoding.results import SETTLED, Answers, Happenings, Outcomes
from raftalloc.core.fastpath import runner
from raftalloc.core.fastpath.job_arrays import wanted
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.events import Ended, EntrySkipped, Happened
from raftalloc.core.model.records import GRANTED
from raftalloc.core.state.root import NewerRules
from raftalloc.errors import DataDirectoryError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.model.commands import Entry
    from raftalloc.core.state.root import State

COMPILED_COMMANDS: Final = 5_000
"""Number of batched commands above which loading the compiled kernel is cheaper than folding."""
ENDED_MIN: Final = 64
"""Treat an entry that ends this many allocations, such as a mass lease expiry, as a batch."""
TAIL_COMMANDS: Final = 400_000
"""Replay cost that triggers a snapshot, in batched commands: one or two seconds of work."""
ALONE_COMMANDS: Final = 50
"""Cost of a slow-path command, or of starting a fast-path run, in batched commands (0.25 ms)."""
ALONE_MEMBERS: Final = 8
"""Cost of each additional allocation in a slow-path grant, in batched commands (0.04 ms)."""
TAIL_SHARE: Final = 8
"""Large snapshots cost more, so allow one extra unit of replay per this many allocations."""


class DecidedOtherwise(Exception):
    """Deciding a batch again did not reproduce its stored events. The state is now invalid."""

    def __init__(self, index: int) -> None:
        super().__init__(f"decision mismatch in the batch at index {index}")
        self.index = index


class Tail:
    """Estimated work to replay the entries after the newest snapshot."""

    def __init__(self) -> None:
        self._commands = 0

    def add(self, applied: machine.Applied) -> None:
        """Add the cost of an entry, which may mix fast-path and slow-path commands."""
        self.add_unasked(applied.happened)
        outcomes = applied.outcomes
        for part in outcomes.parts if isinstance(outcomes, Outcomes) else (outcomes,):
            if isinstance(part, Answers):
                self._commands += ALONE_COMMANDS + int(part.count.sum())
            else:
                granted = (each.count for each in part if each.status == GRANTED)
                self.add_alone(len(part), sum(count - 1 for count in granted))

    def add_alone(self, commands: int, members: int) -> None:
        """Add slow-path work. `members` counts the job array members after the first."""
        self._commands += commands * ALONE_COMMANDS + members * ALONE_MEMBERS

    def add_unasked(self, happened: Sequence[Happened]) -> None:
        """Add events that no command caused. A single `Tick` can end thousands of allocations."""
        if isinstance(happened, Happenings):
            self._commands += int(np.count_nonzero(happened.causes == SETTLED))
        else:
            self.add_alone(0, [each.cause for each in happened].count(SETTLED))

    def is_long(self, live: int) -> bool:
        """Return whether replay is slow enough to justify a snapshot of `live` allocations."""
        return self._commands > TAIL_COMMANDS + live // TAIL_SHARE


class Folding:
    """Replays blocks. After `DecidedOtherwise`, reload the state and use `redecide=False`."""

    def __init__(self, state: State, chain: bytes, *, trusting: bool = True) -> None:
        """Start from `state`. `redecide` assumes that this build reproduces the stored decisions."""
        self.state = state
        self.chain = chain
        self.tail = Tail()
        self._trusting = trusting
        self._commands = 0

    def take(self, index: int, data: bytes) -> None:
        """Apply the next block. Raises `DataDirectoryError` or `DecidedOtherwise`."""
        block = _next_block(self.chain, index, data)
        entry = _entry_in(block)
        asked = entry.asked if entry is not None else ()
        size = max(len(asked), wanted(asked))
        together = 0
        if entry is not None and self._trusting:
            together = size if runner.is_batch(asked) else _ended_together(block)
        if entry is not None and together and self._is_compiled(together):
            self.tail.add(_decide(self.state, entry, block))
        else:
            self.tail.add_unasked(_carry_out(self.state, block))
            self.tail.add_alone(len(asked), size - len(asked))
        self.chain = block.chain

    def _is_compiled(self, commands: int) -> bool:
        """Return whether the kernel is available, loading it once enough commands justify it."""
        self._commands += commands
        return KERNEL.run is not None or (self._commands > COMPILED_COMMANDS and KERNEL.load())


def any_batch(entries: Iterable[bytes]) -> bool:
    """Return whether any encoded entry is a batch."""
    for data in entries:
        try:
            if runner.is_batch(decode_entry(data).asked):
                return True
        except ValueError:
            continue  # A skipped entry, or one written by another version.
    return False


def fold_block(state: State, chain: bytes, index: int, data: bytes) -> bytes:
    """Apply a block's events and return the new hash chain.

    Raises `DataDirectoryError` if the block is corrupt or does not extend `chain`.
    """
    block = _next_block(chain, index, data)
    _carry_out(state, block)
    return block.chain


def _next_block(chain: bytes, index: int, data: bytes) -> Block:
    try:
        block = decode_block(data)
    except ValueError as error:
        raise DataDirectoryError(f"the event store is damaged at index {index}: {error}") from error
    follows = next_chain(chain, index, block.entry, block.events)
    if block.index != index or block.chain != follows:
        raise DataDirectoryError(
            f"the event store is damaged at or before index {index}: the hash chain is broken; "
            "move the events directory away and restart to rebuild it from the journal"
        )
    return block


def _entry_in(block: Block) -> Entry | None:
    """Return the block's log entry, or None if it was skipped or cannot be decoded."""
    try:
        return None if count_events(block.events, EntrySkipped) else decode_entry(block.entry)
    except ValueError:
        return None  # Written by another version; the events are enough to replay it.


def _ended_together(block: Block) -> int:
    count = count_events(block.events, Ended)
    return count if count >= ENDED_MIN else 0


def _decide(state: State, entry: Entry, block: Block) -> machine.Applied:
    try:
        applied = machine.apply(state, entry, block.index)
    except Exception as error:
        raise DecidedOtherwise(block.index) from error
    if encode_events(applied.happened) != block.events:
        raise DecidedOtherwise(block.index)
    return applied


def _carry_out(state: State, block: Block) -> Sequence[Happened]:
    index = block.index
    try:
        happened = decode_events(block.events)
    except ValueError as error:
        raise DataDirectoryError(f"the event store is damaged at index {index}: {error}") from error
    try:
        machine.fold(state, happened, index=index, at_ms=block.at_ms)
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
    return happened
