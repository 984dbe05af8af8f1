"""Entry point of the query worker, which holds one state and serves queries from it.

    python -m raftalloc.server.worker.main EVENTS_DIRECTORY POLICY

The replica (`service/reads/past_states.py`) sends msgpack frames [method, arguments] over a socket,
one at a time, and receives [status, result]. The worker reads the immutable snapshots in
EVENTS_DIRECTORY itself and gets event blocks from the replica. It runs at low priority with a
memory limit, and exits when its input closes.
"""

import asyncio
import gc
import os
import resource
import signal
import sys
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.analytics.run_times import RecentWork
from raftalloc.core.access.scope import Scope
from raftalloc.core.codec.entries import content_digest
from raftalloc.runtime.system import SystemDisk, read_frame, write_frame
from raftalloc.server.convert.explain import explain_decision
from raftalloc.server.convert.placement import DefaultPolicy, parse_default_policy
from raftalloc.server.rpc import Call
from raftalloc.server.worker.child_copy import cpu_seconds, run_in_child
from raftalloc.server.worker.read_only import ReadOnlyDispatcher
from raftalloc.server.worker.whatif import simulate
from raftalloc.server.worker_errors import serialize_error
from raftalloc.service.reads.forecast import forecast
from raftalloc.service.reads.past_states import REPLY_OK
from raftalloc.service.reads.rewind import MissingBlocks, SnapshotDirectory, StateCursor
from raftalloc.service.reads.start_ranges import predict_ranges
from raftalloc.service.reads.whatif import CopyRunner, run_on_copy
from raftalloc.storage.key_pipe import receive_keyring
from raftalloc.storage.snapshots import SnapshotStore

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.state.root import State

MEMORY_BYTES_MAX: Final = 8 << 30
"""Address space limit. It is generous because libraries map more than they use."""
NICENESS: Final = 10


class QueryWorker:
    """Handles the replica's requests one at a time, starting from the empty state."""

    def __init__(
        self,
        snapshots: SnapshotDirectory,
        *,
        default_policy: DefaultPolicy,
        run: CopyRunner = run_on_copy,
    ) -> None:
        self._run = run
        self._default_policy = default_policy
        self._replayer = StateCursor(snapshots)
        self._received: list[bytes] = []
        self._reads = ReadOnlyDispatcher(default_policy=default_policy)

    async def handle(self, method: str, arguments: Sequence[Any]) -> tuple[str, object]:
        """Run one request and return (status, result)."""
        try:
            return REPLY_OK, await self._dispatch(method, *arguments)
        except MemoryError as error:
            self._replayer.reset()
            self._received.clear()
            return "MemoryError", (str(error), b"")
        except Exception as error:  # noqa: BLE001 - the boundary of the process: the other side raises it
            return serialize_error(error)

    async def _dispatch(self, method: str, *arguments: Any) -> object:
        match method:
            case "rewind":
                return self._replayer.rewind(*arguments)
            case "fold":
                return self._fold(*arguments)
            case "receive":
                self._received.append(*arguments)
                return None
            case "load":
                data = b"".join(self._received)
                self._received = []
                return self._replayer.replace(data, *arguments)
            case "read":
                self._reads.view.state = self._replayer.state
                self._reads.view.chain = self._replayer.chain
                path, data, principal, scope, now_ms = arguments
                return await self._reads.handle(
                    path, data, _build_call(self._replayer.state, principal, scope), now_ms
                )
            case "simulate":
                data, known, principal, scope, now_ms = arguments
                state = self._replayer.state
                call = _build_call(state, principal, scope)
                return simulate(state, now_ms, data, known, self._default_policy, call)
            case "decision":
                block, sequence, *caller = arguments
                return self._run(
                    self._replayer.state,
                    lambda copy: explain_decision(
                        copy, block, sequence, _build_call(copy, *caller).view(copy)
                    ),
                )
            case "forecast":
                found = forecast(self._replayer.state, *arguments, run=self._run)
                return msgpack.packb(found.pack())
            case "ranges":
                packed, targets, request, now_ms = arguments
                started = cpu_seconds()
                recent = RecentWork.unpack(packed)
                ranges = predict_ranges(
                    self._replayer.state, recent, targets, request, now_ms, cpu_seconds, self._run
                )
                return msgpack.packb((ranges.pack(), cpu_seconds() - started))
            case "time_ms":
                return self._replayer.state.now_ms
            case "snapshot_part":
                return msgpack.packb(self._replayer.snapshot_part(*arguments))
            case "digest":
                return content_digest(self._replayer.state).encode()
            case _:
                raise AssertionError(method)

    def _fold(self, blocks: Sequence[tuple[int, bytes]], until: int) -> int:
        """Replay blocks. Return 0, or the index of a block that does not follow the state."""
        try:
            self._replayer.fold(blocks, until)
        except MissingBlocks as missing:
            return missing.index
        return 0


def _build_call(state: State, principal: str, scope: Sequence[Any]) -> Call:
    return Call(principal, scope=Scope.unpack(scope).as_of(state))


def main() -> None:
    """Serve until standard input closes."""
    # The replica handles Ctrl-C and then closes the worker's input.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    os.nice(NICENESS)
    gc.freeze()  # Scanning the imported modules would slow every full collection, and the exit.
    gc.set_threshold(100_000)  # Loading a state creates many objects, and no garbage.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_AS)
    soft_limit = (
        MEMORY_BYTES_MAX
        if hard_limit == resource.RLIM_INFINITY
        else min(MEMORY_BYTES_MAX, hard_limit)
    )
    if sys.platform == "linux":  # macOS rejects limits below its large initial address space.
        resource.setrlimit(resource.RLIMIT_AS, (soft_limit, hard_limit))
    # Redirect stdout so that library output cannot corrupt the frames.
    response_fd = os.dup(sys.stdout.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    asyncio.run(_serve(sys.argv[1], sys.argv[2], sys.stdin.fileno(), response_fd))


async def _serve(path: str, policy: str, request_fd: int, response_fd: int) -> None:
    """Serve requests sequentially. Blocking is safe because nothing else uses this loop."""
    keyring = receive_keyring(request_fd)
    worker = QueryWorker(
        SnapshotStore(SystemDisk(), f"{path}/snapshots", keyring),
        default_policy=parse_default_policy(policy),
        run=run_in_child,
    )
    try:
        while (frame := read_frame(request_fd)) is not None:
            method, arguments = msgpack.unpackb(frame)
            write_frame(response_fd, msgpack.packb(await worker.handle(method, arguments)))
    except ConnectionError:
        return  # The replica exited before reading the response.


if __name__ == "__main__":
    main()
