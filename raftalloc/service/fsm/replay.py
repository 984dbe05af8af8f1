"""Blocks of the event store carried out on a state, and their chain checked on the way.

`fold_block` carries out the events, one by one. That is what counts; but for a batch it takes ten times what deciding
did. `Folding` decides batches once more, and compares: where the same events come of it, so does the same state.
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
"""In batches: to fold so many takes longer than to load the compiled loop, which decides them."""
ENDED_MIN: Final = 64
"""Where so many end in one entry, as leases that run out at a Tick do, that is a batch as well."""
TAIL_COMMANDS: Final = 400_000
"""In batches: to carry out so many takes a second or two."""
ALONE_COMMANDS: Final = 50
"""One that was decided by itself takes as long as so many in batches: 0.25 ms. So do the steps of a run."""
ALONE_MEMBERS: Final = 8
"""The same of each further allocation that it was granted: 0.04 ms."""
TAIL_SHARE: Final = 8
"""The more is live the dearer a snapshot: there may be one command more for so many allocations."""


class DecidedOtherwise(Exception):
    """What is stored of a batch is not what this build decides: the state has gone wrong with it."""

    def __init__(self, index: int) -> None:
        """Name the index."""
        super().__init__(f"the batch at index {index}")
        self.index = index


class Tail:
    """What a restart would carry out behind the newest snapshot."""

    def __init__(self) -> None:
        """Nothing."""
        self._commands = 0

    def add(self, applied: machine.Applied) -> None:
        """What came of another entry: of batches, too, some are decided one by one, as where others wait."""
        self.add_unasked(applied.happened)
        outcomes = applied.outcomes
        for part in outcomes.parts if isinstance(outcomes, Outcomes) else (outcomes,):
            if isinstance(part, Answers):
                self._commands += ALONE_COMMANDS + int(part.count.sum())
            else:
                granted = (each.count for each in part if each.status == GRANTED)
                self.add_alone(len(part), sum(count - 1 for count in granted))

    def add_alone(self, commands: int, members: int) -> None:
        """So many that were decided, or carried out, one by one. members: of arrays, those behind the first."""
        self._commands += commands * ALONE_COMMANDS + members * ALONE_MEMBERS

    def add_unasked(self, happened: Sequence[Happened]) -> None:
        """Those of an entry's events that no command caused: one Tick may end thousands."""
        if isinstance(happened, Happenings):
            self._commands += int(np.count_nonzero(happened.causes == SETTLED))
        else:
            self.add_alone(0, [each.cause for each in happened].count(SETTLED))

    def is_long(self, live: int) -> bool:
        """Whether it would take seconds; then another snapshot is due. live: allocations that are in it."""
        return self._commands > TAIL_COMMANDS + live // TAIL_SHARE


class Folding:
    """Brings a state forward. After DecidedOtherwise it is of no use: begin anew, with `trusting` False."""

    def __init__(self, state: State, chain: bytes, *, trusting: bool = True) -> None:
        """`trusting`: that this build decides as those did which wrote the blocks."""
        self.state = state
        self.chain = chain
        self.tail = Tail()
        self._trusting = trusting
        self._commands = 0

    def take(self, index: int, data: bytes) -> None:
        """The next block. Raises DataDirectoryError where it does not continue, DecidedOtherwise."""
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
        """Whether there is a loop to decide by; it is loaded once that is worth it."""
        self._commands += commands
        return KERNEL.run is not None or (self._commands > COMPILED_COMMANDS and KERNEL.load())


def any_batch(entries: Iterable[bytes]) -> bool:
    """Whether one of these entries came as a batch."""
    for data in entries:
        try:
            if runner.is_batch(decode_entry(data).asked):
                return True
        except ValueError:
            continue  # skipped, or of another version
    return False


def fold_block(state: State, chain: bytes, index: int, data: bytes) -> bytes:
    """Bring the state forward by one block; answers the chain. Raises DataDirectoryError where it does not continue."""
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
            f"the event store is damaged at or before index {index}: its chain does not continue; "
            "move the events directory away and restart: it is made again from the journal"
        )
    return block


def _entry_in(block: Block) -> Entry | None:
    """What was asked, if that was decided."""
    try:
        return None if count_events(block.events, EntrySkipped) else decode_entry(block.entry)
    except ValueError:
        return None  # an entry of another version: its events say what came of it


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
            f"the event store, at index {index}: {error}; install the version that the other replicas run"
        ) from error
    except Exception as error:
        # What was decided does not fit what it was decided on: some bit was another one then.
        raise DataDirectoryError(
            f"the event store contradicts itself at index {index} ({error!r}); "
            "move the events directory away and restart: it is made again from the journal"
        ) from error
    return happened
