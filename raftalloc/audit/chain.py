"""Check event blocks against the log's hash chain."""

from contextlib import suppress
from dataclasses import dataclass

from raftalloc.core.codec import entries
from raftalloc.core.model.events import EntrySkipped
from raftalloc.errors import RaftallocError


class BrokenTrail(RaftallocError):
    """Audit data was altered, lost or reordered.

    Attributes:
        problem: `altered`, `missing`, `reordered`, `inserted`, `truncated`, `unsigned`, `untrusted`
            or `unreadable`.
        index: The log index of the first bad record or block, or 0 if it is unknown.
        sequence: The sequence number of that record, or -1 for a whole block.
        line: The line of an export file, or 0.
    """

    def __init__(
        self, problem: str, message: str, *, index: int = 0, sequence: int = -1, line: int = 0
    ) -> None:
        super().__init__(f"line {line}: {message}" if line else message)
        self.problem = problem
        self.index = index
        self.sequence = sequence
        self.line = line


@dataclass(slots=True)
class ChainHead:
    """The last block that was checked. With an empty `chain`, the next block is taken on trust."""

    index: int = 0
    chain: bytes = entries.CHAIN_START

    def check(self, index: int, data: bytes) -> entries.Block:
        """Decode the block that must come next. Raises BrokenTrail."""
        with suppress(ValueError):  # A block that cannot be decoded does not follow either.
            block = entries.decode_block(data)
            chain = entries.next_chain(self.chain, block.index, block.entry, block.events)
            is_linked = block.index == index and (not self.chain or chain == block.chain)
            if is_linked and _has_time_of_entry(block):
                return block
        raise BrokenTrail(
            "altered",
            f"the entry at index {index} does not follow index {self.index} in the hash chain: "
            "it was altered, or an entry is missing or out of order",
            index=index,
        )

    def advance(self, block: entries.Block) -> None:
        """Move to a block that `check` accepted."""
        self.index = block.index
        self.chain = block.chain


def _has_time_of_entry(block: entries.Block) -> bool:
    """The chain covers the entry's time, but not the block's copy of it."""
    return entries.entry_time_ms(block.entry) == block.at_ms or bool(
        entries.count_events(block.events, EntrySkipped)
    )
