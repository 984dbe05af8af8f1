"""A real replica whose clock the benchmark can advance.

`python -m tools.bench.aged.clock FILE ARGUMENTS...` runs raftallocd with the offset in FILE added to
its monotonic and wall clocks. Both move together, so the replica sees ordinary elapsed time, and not
an outage or a clock step.
"""

import mmap
import sys
from pathlib import Path
from typing import Final

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.runtime.system import SystemClock

_OFFSET_BYTES: Final = 8


class ClockOffset:
    """An offset in milliseconds, shared between processes through a mapped file."""

    def __init__(self, path: Path) -> None:
        if not path.exists():
            path.write_bytes(bytes(_OFFSET_BYTES))
        with path.open("r+b") as file:
            self._cell = memoryview(mmap.mmap(file.fileno(), _OFFSET_BYTES)).cast("q")

    @property
    def ms(self) -> int:
        return self._cell[0]

    @ms.setter
    def ms(self, value: int) -> None:
        self._cell[0] = value


class OffsetCluster(LocalCluster):
    """Replicas whose clocks are ahead by the offset in `offset_path`."""

    @property
    def offset_path(self) -> Path:
        return self.directory / "clock-offset"

    def program(self, replica_id: str) -> tuple[str, ...]:
        _module, *arguments = super().program(replica_id)
        return __name__, str(self.offset_path), *arguments


def main() -> int:
    from raftalloc.server import start

    offset = ClockOffset(Path(sys.argv.pop(1)))
    real_monotonic = SystemClock.monotonic
    real_wall_ms = SystemClock.wall_ms
    SystemClock.monotonic = lambda clock: real_monotonic(clock) + offset.ms / 1000
    SystemClock.wall_ms = lambda clock: real_wall_ms(clock) + offset.ms
    return start.main()


if __name__ == "__main__":
    sys.exit(main())
