"""An in-memory event store for tests and simulation."""

from bisect import bisect_left, insort
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


class MemoryStore:
    """A `ports.EventStore` whose data survives `close`, so that tests can restart on it."""

    def __init__(self) -> None:
        self._indices: list[int] = []
        self._blocks: dict[int, bytes] = {}
        self._keys: dict[str, list[int]] = {}
        self._snapshots: dict[int, tuple[bytes, bytes]] = {}
        self._metadata = b""

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        if not self._indices or self._indices[-1] < index:
            self._indices.append(index)
        elif index not in self._blocks:
            insort(self._indices, index)
        self._blocks[index] = block
        for key in keys:
            indices = self._keys.setdefault(key, [])
            if not indices or indices[-1] < index:
                indices.append(index)
            elif index not in indices:
                insort(indices, index)

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        first = bisect_left(self._indices, from_index)
        return [(index, self._blocks[index]) for index in self._indices[first : first + limit]]

    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        indices = self._keys.get(key, [])
        end = bisect_left(indices, before_index)
        return [(index, self._blocks[index]) for index in indices[max(0, end - limit) : end][::-1]]

    async def bounds(self) -> tuple[int, int]:
        return (self._indices[0], self._indices[-1]) if self._indices else (0, 0)

    async def size(self) -> int:
        return sum(len(block) for block in self._blocks.values())

    async def prune(self, below_index: int) -> int:
        count = bisect_left(self._indices, below_index)
        pruned, self._indices = self._indices[:count], self._indices[count:]
        for index in pruned:
            del self._blocks[index]
        for key, indices in list(self._keys.items()):
            kept = indices[bisect_left(indices, below_index) :]
            if kept:
                self._keys[key] = kept
            else:
                del self._keys[key]
        return count

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        self._snapshots[index] = (bytes(state), manifest)
        return f"memory:{index}", len(state)

    async def load_snapshot(self) -> tuple[int, bytes, bytes] | None:
        if not self._snapshots:
            return None
        index = max(self._snapshots)
        return (index, *self._snapshots[index])

    async def snapshots(self) -> list[int]:
        return sorted(self._snapshots, reverse=True)

    async def snapshot_sizes(self) -> list[tuple[int, int]]:
        return [(index, len(self._snapshots[index][0])) for index in await self.snapshots()]

    async def remove_snapshot(self, index: int) -> None:
        self._snapshots.pop(index, None)

    async def note(self) -> bytes:
        return self._metadata

    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        for index, block, keys in blocks:
            await MemoryStore.append(self, index, block, keys)
        self._metadata = note

    async def sync(self) -> None:
        """Do nothing: there is no disk to sync."""

    async def close(self) -> None:
        """Keep the data for a simulated restart."""
