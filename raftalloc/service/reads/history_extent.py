"""Find how far back past states can be rebuilt."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.core.codec import entries
from raftalloc.service.fsm.event_log import is_first_block

if TYPE_CHECKING:
    from raftalloc.runtime.ports import EventReader


@dataclass(frozen=True, slots=True)
class HistoryExtent:
    """The start of a replica's history.

    Attributes:
        from_index: The lowest index whose state can be rebuilt. 0 if nothing has been deleted.
        from_ms: A time from which every state can be rebuilt, or 0 if it is unknown.
        is_shortened_by_size: Whether the size limit has deleted events within the age limit, or else the last week.
    """

    from_index: int = 0
    from_ms: int = 0
    is_shortened_by_size: bool = False


async def find_oldest_state(store: EventReader, *, after: int = -1) -> int | None:
    """Return the lowest index above `after` from which replay can start, if there is one.

    Index 0 is the empty state. Retention keeps one snapshot below the oldest block: its base.
    """
    oldest = await store.read(0, 1)
    if after < 0 and oldest and is_first_block(oldest[0][1]):
        return 0
    return min((index for index in await store.snapshots() if index > after), default=None)


async def find_history_start(store: EventReader) -> tuple[int, int]:
    """Return the `from_index` and `from_ms` of a store's `HistoryExtent`."""
    index = await find_oldest_state(store)
    if index is None:
        return 0, 0
    return index, await find_time_from(store, index)


async def find_time_from(store: EventReader, index: int) -> int:
    """Return the time of the first block at or after an index, or 0 if there is none."""
    blocks = await store.read(index, 1)
    return entries.decode_block(blocks[0][1]).at_ms if blocks else 0
