"""A job for `raftalloc run` that still needs its process pool after SIGTERM.

A `multiprocessing.Pool` takes the same initializer, but also needs `close` and `join` in a `finally`
clause. Otherwise, it tries to stop its workers with SIGTERM, and can hang until the job is killed.
To keep a `multiprocessing.Manager()`, create a `multiprocessing.managers.SyncManager()` instead,
and call its `start(ignore_sigterm)`.
"""

import signal
import threading
from concurrent.futures import ProcessPoolExecutor


def ignore_sigterm():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


if __name__ == "__main__":
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with ProcessPoolExecutor(2, initializer=ignore_sigterm) as pool:
        while not stopping.is_set():
            results = list(pool.map(abs, range(-100, 0)))
        print("saving", sum(pool.map(abs, results)))
