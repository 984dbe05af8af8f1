"""Rollup storage for simulations and tests."""

from raftalloc.analytics.rollups.chunks import Key


class MemoryChunks:
    """A `ChunkStore` in a dictionary, which counts its reads."""

    def __init__(self) -> None:
        self.tables: dict[tuple[int, str], dict[Key, bytes]] = {}
        self.reads = 0

    def put(self, key: Key, data: bytes) -> None:
        self.tables.setdefault(key[:2], {})[key] = data

    def get(self, key: Key) -> bytes:
        self.reads += 1
        return self.tables[key[:2]][key]

    def find(self, tier: int, name: str, from_ms: int, until_ms: int) -> list[Key]:
        return [key for key in self.tables.get((tier, name), ()) if from_ms <= key[3] < until_ms]

    def drop(self, tier: int, before_ms: int) -> None:
        for key in self._keys(tier):
            if key[3] < before_ms:
                del self.tables[key[:2]][key]

    def oldest_ms(self, tier: int) -> int | None:
        return min((key[3] for key in self._keys(tier)), default=None)

    def size(self) -> int:
        return sum(len(data) for table in self.tables.values() for data in table.values())

    def _keys(self, tier: int) -> list[Key]:
        return [key for table in self.tables.values() for key in table if key[0] == tier]
