"""Run a replica that counts its bytecodes once it gets `START_SIGNAL`. The first argument is the counter's file."""

import signal
import sys
from pathlib import Path
from typing import Final

from raftalloc.server.start import main
from tools.bench.counts.counter import BytecodeCounter

START_SIGNAL: Final = signal.SIGUSR2

if __name__ == "__main__":
    counter = BytecodeCounter(Path(sys.argv.pop(1)))
    signal.signal(START_SIGNAL, lambda *_: counter.start())
    sys.exit(main())
