"""Entry point of the rollup worker, which folds event blocks into the rollups and queries them.

    python -m raftalloc.server.worker.rollups DATA_DIRECTORY DAYS EVENT_DAYS SIZE_BYTES

The replica (`service/rollups/`) sends msgpack frames [method, arguments] over a socket, one at a time, and receives
[status, result, position]. After a failure that may have left the fold half changed, the position is nil and the
worker exits without saving. Otherwise it saves a checkpoint and exits when its input closes.
"""

import gc
import os
import signal
import sys
from contextlib import suppress
from time import process_time
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.seeding import adopt_inventory, seed
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.core.access.scope import Scope
from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.runtime.system import SystemClock, SystemDisk, read_frame, write_frame
from raftalloc.server.worker.rollup_tasks import TASKS
from raftalloc.server.worker_errors import serialize_error
from raftalloc.service.fsm.recovery import decode_local_snapshot
from raftalloc.service.reads.past_states import REPLY_OK
from raftalloc.service.rollups.worker import Position
from raftalloc.storage.key_pipe import receive_keyring
from raftalloc.storage.rollups import DIRECTORY, RollupStore
from raftalloc.storage.snapshots import SnapshotStore

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.runtime.ports import Clock
    from raftalloc.security.keyring import Keyring
    from raftalloc.storage.rollups import Export, Import

NICENESS: Final = 10
CHECKPOINT_SECONDS: Final = 300.0
CHECKPOINT_EVENTS: Final = 3_000_000
"""With `CHECKPOINT_SECONDS`, bounds the work that a crash repeats."""
EXPORTS_MAX: Final = 4
EXPORT_IDLE_SECONDS: Final = 600.0
_READ_ONLY: Final = ("run", "read_export")


class RollupHost:
    """Owns a replica's rollups. The replica calls the methods that `handle` names."""

    def __init__(self, data_directory: str, keyring: Keyring, limits: Limits, clock: Clock) -> None:
        self._store = RollupStore(f"{data_directory}/{DIRECTORY}", keyring)
        self._snapshots = SnapshotStore(SystemDisk(), f"{data_directory}/events/snapshots", keyring)
        self._limits = limits
        self._clock = clock
        self._exports: dict[int, tuple[Export, float]] = {}
        self._import: Import | None = None
        self._exact_snapshot: tuple[int, bytes, bytes] | None = None
        self.is_sound = True
        """False once a call has failed while it was changing the fold or the store."""
        self._load()

    @property
    def position(self) -> Position:
        return Position(self._fold.index, self._durable.folded_index, self._fold.complete_from_ms)

    def handle(self, method: str, arguments: Sequence[Any]) -> object:
        methods: dict[str, Callable[..., object]] = {
            "fold": self._add_blocks,
            "seed": self._seed,
            "lacks_inventory": lambda: self._fold.capacity.since_ms is None,
            "adopt_inventory": self._adopt_inventory,
            "checkpoint": self.checkpoint,
            "run": self._run,
            "cpu_seconds": process_time,
            "offer": lambda: self._durable if self._durable.folded_index else None,
            "begin_export": self._begin_export,
            "read_export": self._read_export,
            "begin_import": self._begin_import,
            "write_import": lambda part: self._receiving().write(part),
            "finish_import": self._finish_import,
        }
        self._close_exports(self._clock.monotonic() - EXPORT_IDLE_SECONDS)
        self.is_sound = False
        if method == "run":
            self._fold.review()
        self.is_sound = method in _READ_ONLY
        result = methods[method](*arguments)
        self.is_sound = True
        return result

    def checkpoint(self) -> None:
        """Commit the fold, unless it still depends on an estimated state."""
        fold = self._fold
        if fold.index != self._durable.folded_index and not fold.guessing_until:
            self._store.commit(fold.save())
            self._mark_durable()

    def close(self) -> None:
        self._close_exports(float("inf"))
        self._store.close()

    def _load(self) -> None:
        self._fold = Fold(self._store, self._limits, self._store.checkpoint())
        self._mark_durable()

    def _mark_durable(self) -> None:
        fold = self._fold
        self._durable = Position(fold.index, fold.index, fold.complete_from_ms)
        self._due = (self._clock.monotonic() + CHECKPOINT_SECONDS, fold.events + CHECKPOINT_EVENTS)

    def _add_blocks(self, after: int, page: Sequence[tuple[int, bytes]]) -> bool:
        """Fold the blocks that were read after an index. Return False if some are missing first."""
        fold = self._fold
        if after != fold.index:  # A restart or an import has moved the fold.
            return True
        if not fold.follows(entries.decode_block(page[0][1])):
            return False
        for _, data in page:
            fold.add(entries.decode_block(data))
            if self._exact_snapshot is not None and fold.index == fold.guessing_until:
                self._seed_from(self._exact_snapshot)
        if self._clock.monotonic() >= self._due[0] or fold.events >= self._due[1]:
            self.checkpoint()
        return True

    def _seed(self, first_block: bytes) -> None:
        """Continue from the oldest snapshot that the retained blocks connect to."""
        block = entries.decode_block(first_block) if first_block else None
        for index in reversed(self._snapshots.indices()):
            snapshot = self._snapshots.load_at(index) if index > self._fold.index else None
            if snapshot is None or snapshot[0] != index:
                continue
            if block is not None and block.index < index:
                state, _ = decode_local_snapshot(*snapshot)
                seed(self._fold, state, block.index, block.at_ms, block.chain)
                self._exact_snapshot = snapshot
            else:  # If blocks are missing after this one too, the next call takes a later snapshot.
                self._seed_from(snapshot)
            return
        raise DataDirectoryError(
            f"the events after index {self._fold.index} are gone, and no later snapshot can be "
            "read; run `raftalloc admin snapshot`"
        )

    def _seed_from(self, snapshot: tuple[int, bytes, bytes]) -> None:
        state, manifest = decode_local_snapshot(*snapshot)
        seed(self._fold, state, state.index, state.now_ms, bytes.fromhex(manifest.chain))
        self._exact_snapshot = None

    def _adopt_inventory(self, events: bytes) -> None:
        if self._fold.capacity.since_ms is None:  # An import may have replaced the fold.
            adopt_inventory(self._fold, [each.event for each in entries.decode_events(events)])

    def _run(
        self, name: str, now_ms: int, scope: Any, seconds: float, arguments: Sequence[Any]
    ) -> object:
        deadline = self._clock.monotonic() + seconds

        def check_deadline() -> None:
            if self._clock.monotonic() > deadline:
                raise TimeoutError

        reader = Reader(self._fold, now_ms, Scope.unpack(scope), check_deadline)
        return TASKS[name](reader, *arguments)

    def _begin_export(self) -> int:
        self.checkpoint()
        if len(self._exports) >= EXPORTS_MAX:
            self._close_exports(min(used for _, used in self._exports.values()))
        number = int.from_bytes(os.urandom(6)) + 1
        self._exports[number] = self._store.export(), self._clock.monotonic()
        return number

    def _read_export(self, number: int, offset: int) -> bytes:
        if number not in self._exports:
            raise InvalidRequest("export_id", f"{number} has expired", "start the export again")
        export, _ = self._exports[number]
        try:
            part = export.read(offset)
        except ValueError as error:
            raise InvalidRequest("offset", str(error), "read the parts in order") from error
        self._exports[number] = export, self._clock.monotonic()
        return part

    def _close_exports(self, idle_since: float) -> None:
        for number, (export, used) in list(self._exports.items()):
            if used <= idle_since:
                export.close()
                del self._exports[number]

    def _begin_import(self) -> None:
        if self._import is not None:
            self._import.close()
        self._import = self._store.receive()

    def _receiving(self) -> Import:
        if self._import is None:
            raise DataDirectoryError("the copy of the rollups was interrupted")
        return self._import

    def _finish_import(self) -> None:
        self._close_exports(float("inf"))
        self._store.install(self._receiving())
        self._import = self._exact_snapshot = None
        self._load()


def main() -> None:
    """Serve until standard input closes."""
    # The replica handles Ctrl-C and then closes the worker's input.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    os.nice(NICENESS)
    gc.freeze()  # Scanning the imported modules would slow every full collection, and the exit.
    # Redirect stdout so that library output cannot corrupt the frames.
    response_fd = os.dup(sys.stdout.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    _serve(sys.argv[1], Limits(*map(int, sys.argv[2:])), sys.stdin.fileno(), response_fd)


def _serve(data_directory: str, limits: Limits, request_fd: int, response_fd: int) -> None:
    keyring = receive_keyring(request_fd)
    host: RollupHost | None = None
    is_sound = True
    while is_sound and (frame := read_frame(request_fd)) is not None:
        method, arguments = msgpack.unpackb(frame, use_list=False)
        try:
            host = host or RollupHost(data_directory, keyring, limits, SystemClock())
            reply = REPLY_OK, host.handle(method, arguments)
        except Exception as error:  # noqa: BLE001 - the boundary of the process: the other side raises it
            reply = serialize_error(error)
        is_sound = host is not None and host.is_sound
        position = host.position if host and is_sound else None
        with suppress(ConnectionError):  # The replica has exited, and the input ends next.
            write_frame(response_fd, msgpack.packb((*reply, position)))
    if host is not None:
        if is_sound:
            host.checkpoint()
        host.close()


if __name__ == "__main__":
    main()
