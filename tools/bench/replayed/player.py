"""A child process that records entries with the `raftalloc` package of its tree, and replays them on command."""

import asyncio
import gc
import time
from functools import partial
from typing import Any

from raftalloc.core import machine, work
from raftalloc.core.codec.entries import decode_entry, decode_state
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.events import Granted
from tools.bench.replayed.recording import Recording, record
from tools.bench.support.children import serve_commands


class Player:
    """Replays one recording in parts."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._state = decode_state(recording.snapshot)

    def rewind(self) -> None:
        """Return to the first measured entry, with the caches filled."""
        self._state = decode_state(self._recording.snapshot)
        self._apply(self._recording.warm_up)
        gc.freeze()

    def play(self, part: int, parts: int) -> dict[str, float]:
        """Apply the next of `parts` equal parts. Return its CPU time, its grants and the queue's length."""
        entries = self._recording.entries
        selected = entries[part * len(entries) // parts : (part + 1) * len(entries) // parts]
        began = time.thread_time()
        results = self._apply(selected)
        seconds = time.thread_time() - began
        events = (record.event for result in results for record in result.events)
        grants = sum(isinstance(event, Granted) for event in events)
        return {"seconds": seconds, "grants": grants, "waiting": len(self._state.queue.requests)}

    def _apply(self, entries: list[bytes]) -> list[machine.ApplyResult]:
        state = self._state
        return [machine.apply(state, decode_entry(data), state.index + 1) for data in entries]


async def main() -> None:
    KERNEL.load()
    runner = work.Runner(budget=1 << 60)  # A replica counts its work too.
    player: Player | None = None

    async def handle(command: str, arguments: dict[str, Any]) -> Any:
        nonlocal player
        if command == "record":
            player = Player(record(**arguments))
            return None
        method = {"rewind": Player.rewind, "play": Player.play}[command]
        return runner.start(partial(method, player, **arguments))  # type: ignore[arg-type]

    await serve_commands(handle)


if __name__ == "__main__":
    asyncio.run(main())
