"""A process whose threads take turns with a semaphore's slots.

The last release runs this module too, so it imports only the public API.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final

import raftalloc
from tools.bench.support.children import serve_commands

SLOTS: Final = 4
THREADS: Final = 8

Acquire = Callable[[], AbstractContextManager[object]]


@contextmanager
def _connect(config: str = "", peer: str = "", port: int = 0) -> Iterator[Acquire]:
    if peer:
        yield import_module(f"tools.bench.peers.{peer}_semaphore").Semaphore(port, SLOTS).acquire
        return
    with raftalloc.SyncResourceManager(config_path=config) as manager:
        yield partial(manager.acquire, db_connections=1, cpu=0.25, local=True, wait=True)


def _take_turns(acquire: Acquire, seconds: float, end: float) -> list[tuple[float, float]]:
    """Return the start and end of each hold. On Linux, all processes share this clock."""
    holds = []
    while time.perf_counter() < end:
        with acquire():
            granted = time.perf_counter()
            if granted < end:  # Afterwards, the queue only drains.
                time.sleep(seconds)
            holds.append((granted, time.perf_counter()))
    return holds


def main(options: dict[str, Any]) -> None:
    """Serve commands until stdin closes."""
    with _connect(**options) as acquire, ThreadPoolExecutor(THREADS) as pool:

        async def handle(command: str, arguments: dict[str, float]) -> object:
            if command == "source":
                return raftalloc.__file__
            threads = [pool.submit(_take_turns, acquire, **arguments) for _ in range(THREADS)]
            return [hold for thread in threads for hold in thread.result()]

        asyncio.run(serve_commands(handle))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
