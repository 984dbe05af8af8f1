"""Count the bytecodes that all threads of a process execute, in a file that another process can read."""

import mmap
import sys
import time
from pathlib import Path
from types import CodeType
from typing import Final

_BYTES: Final = 8
_TOOL: Final = sys.monitoring.PROFILER_ID
_OWN_DIRECTORY: Final = str(Path(__file__).parent)
_QUIET_SECONDS: Final = 0.002


class BytecodeCounter:
    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            file.truncate(_BYTES)
            self._cell = memoryview(mmap.mmap(file.fileno(), _BYTES)).cast("q")

    def start(self) -> None:
        """Count this process from now on, apart from the benchmark's own code. This slows it tenfold."""
        cell = self._cell

        def count(code: CodeType, _offset: int) -> object:
            if code.co_filename.startswith(_OWN_DIRECTORY):
                return sys.monitoring.DISABLE
            cell[0] += 1
            return None

        sys.monitoring.use_tool_id(_TOOL, "bytecodes")
        sys.monitoring.register_callback(_TOOL, sys.monitoring.events.INSTRUCTION, count)
        sys.monitoring.set_events(_TOOL, sys.monitoring.events.INSTRUCTION)

    def read_when_quiet(self) -> int:
        """Return the count once it has stopped rising, so that it includes the work after a reply."""
        while True:
            before = self._cell[0]
            time.sleep(_QUIET_SECONDS)
            if self._cell[0] == before:
                return before
