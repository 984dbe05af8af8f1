"""The stored form of rollups: frames in tiers, and the interface of their store.

Chunks hold changes to a level, not its values, so their size follows activity and not the number of live
allocations. Each day starts with its opening levels, and can be read without the days before it.

Each measure has one table for its narrow dimensions, and one more for each of `agent`, `workflow`
and `node`. A slice or hour holds two sums per row: the changes, and each change multiplied by its
offset in time. These give the integral up to any later time. Idle capacity is not stored: it is
what the other accounts leave.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from raftalloc.analytics.rollups.measures import ALLOCATED, CAPACITY, MEASURES, NODE, Measure

DETAIL: Final = 0
"""Single facts. They make a period exact when it starts or ends inside a slice."""
ENDED: Final = 1
"""The history rows of ended allocations, lists of their owners, and ended periods."""
SLICE: Final = 2
"""The summed facts of a minute, or of part of a busy one."""
HOUR: Final = 3
OPENING: Final = 4
"""The levels at the start of a day."""
DAY: Final = 5
"""The totals of a day."""
BOUNDARY: Final = 6
"""Chunks of the finer tiers around billing boundaries. They are kept as long as days."""

HISTORY_ROWS: Final = "rows"
HISTORY_PERIODS: Final = "periods"
"""The periods that a change to a live allocation ended. Its last period is part of its row."""
UNBILLED: Final = "unbilled"
"""In the `DAY` tier, chunks whose keys give the periods that are excluded from billing."""
HISTORY_OWNERS: Final = ("agent_id", "workflow_id")


class Chunk(NamedTuple):
    """The key of a stored frame. It contains no name of an agent, workflow, quota or node.

    Attributes:
        name: The table.
        first_ms: The earliest time in the frame, or the start of its hour or day.
        last_ms: The latest time.
        serial: The number of the slice that wrote it, or 0.
        low_index: The lowest log index of a grant, for history rows.
        high_index: The highest.
    """

    tier: int
    name: str
    first_ms: int
    last_ms: int
    serial: int = 0
    low_index: int = 0
    high_index: int = 0


Key = tuple[int, str, int, int, int, int, int]


class ChunkStore(Protocol):
    """Byte strings by `Chunk`. Writes become durable together with the fold's next checkpoint."""

    def put(self, key: Key, data: bytes) -> None: ...

    def get(self, key: Key) -> bytes: ...

    def find(self, tier: int, name: str, from_ms: int, until_ms: int) -> Sequence[Key]:
        """Return a table's keys whose `last_ms` is in [`from_ms`, `until_ms`), oldest first."""

    def drop(self, tier: int, before_ms: int) -> None:
        """Delete a tier's chunks whose `last_ms` is earlier than `before_ms`."""

    def oldest_ms(self, tier: int) -> int | None:
        """Return a tier's lowest `last_ms`, or None if it is empty."""

    def size(self) -> int:
        """Return the bytes in use."""


class Table(NamedTuple):
    """A measure by its narrow dimensions and one wide dimension, or none if `wide` is empty.

    A table that is `supply_only` has only the dimensions of capacity, and so far fewer rows.
    """

    measure: Measure
    wide: str = ""
    supply_only: bool = False

    @property
    def name(self) -> str:
        return f"{self.measure.name}/{self.wide}{'/supply' * self.supply_only}"

    @property
    def narrow(self) -> tuple[str, ...]:
        return (CAPACITY if self.supply_only else self.measure).dimensions


NODE_TOTALS: Final = Table(ALLOCATED, NODE, supply_only=True)


def measure_tables(measure: Measure) -> list[Table]:
    tables = [Table(measure, wide) for wide in ("", *measure.wide)]
    return [*tables, NODE_TOTALS] if measure is ALLOCATED else tables


TABLES: Final = tuple(table for measure in MEASURES.values() for table in measure_tables(measure))


def find_chunks(
    store: ChunkStore, tier: int, name: str, from_ms: int, until_ms: int
) -> list[Chunk]:
    return list(map(Chunk._make, store.find(tier, name, from_ms, until_ms)))
