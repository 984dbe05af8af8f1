"""A real replica whose cluster time is set by another process.

`python -m tools.company.clock FILE ARGUMENTS...` runs raftallocd with the offset in FILE added to
cluster time. Raft, certificates and timeouts keep real time, so a step may have any length.
"""

import sys
from pathlib import Path
from unittest.mock import patch

from raftalloc.runtime.system import SystemClock
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.outage_meter import OutageMeter
from tools.bench.aged.clock import ClockOffset, OffsetCluster


class PastCluster(OffsetCluster):
    """Replicas whose cluster time differs from real time by the offset in `offset_path`."""

    def program(self, replica_id: str) -> tuple[str, ...]:
        _module, *arguments = super().program(replica_id)
        return __name__, *arguments


class _ShiftedClock(SystemClock):
    def __init__(self, offset: ClockOffset) -> None:
        self._offset = offset
        self._first_ms = offset.ms

    def monotonic(self) -> float:
        return super().monotonic() + (self._offset.ms - self._first_ms) / 1000

    def wall_ms(self) -> int:
        return super().wall_ms() + self._offset.ms


def main() -> int:
    from raftalloc.server import start
    from raftalloc.server.wiring import components

    shifted = _ShiftedClock(ClockOffset(Path(sys.argv.pop(1))))

    def build_clock(real: SystemClock, replica_id: str) -> ClusterClock:
        clock = ClusterClock(shifted, replica_id)
        clock.outages = OutageMeter(real)  # Skipped time is not a stall.
        return clock

    with patch.object(components, "ClusterClock", build_clock):
        return start.main()


if __name__ == "__main__":
    sys.exit(main())
