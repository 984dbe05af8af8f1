"""Fill numba's cache. Otherwise replicas use the slow path until a load has had the kernel compiled."""

import gc

from raftalloc.core.fastpath.kernel import KERNEL

if __name__ == "__main__":
    gc.set_threshold(100_000)  # The compiler creates millions of objects.
    if not KERNEL.load():
        raise SystemExit("cannot compile the fast path: numba cannot be imported")
    gc.freeze()
