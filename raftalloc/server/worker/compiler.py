"""Compile the fast-path kernel into numba's cache at the lowest priority, and exit.

The process also exits when its input is closed, so that it never outlives its replica.
"""

import gc
import os
import signal
import threading
from typing import Final

NICENESS: Final = 19


def prepare() -> None:
    """Lower the priority, and tie this process to its parent."""
    os.nice(NICENESS)
    # Ctrl-C in an embedding program needs no traceback.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    gc.set_threshold(100_000)  # The compiler creates millions of objects.


def _exit_with_parent() -> None:
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    prepare()
    from raftalloc.core.fastpath.kernel import KERNEL

    os._exit(0 if KERNEL.load() else 1)
