"""Interfaces to the operating system, the replicated log and the event store.

Production and simulation differ only in how they implement these protocols. The `raft`, `service`
and `storage` packages access time, randomness, sockets, files and subprocesses only through them.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

RECOVERY_SNAPSHOTS: Final = 2
"""Recovery uses the newest snapshot, or else one fallback. Older ones only serve history."""
UNSYNCED_BYTES_MAX: Final = 1 << 20
"""Limit on unsynced data in a large file or the event store. The next WAL sync has to wait for all
data already queued for the disk.
"""


class Timer(Protocol):
    """Handle to a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class Clock(Protocol):
    """Time source: monotonic for intervals, wall time for a cold start of the cluster."""

    def monotonic(self) -> float:
        """Return monotonic time in seconds."""

    def wall_ms(self) -> int:
        """Return this host's time in milliseconds since the Unix epoch."""

    async def sleep(self, seconds: float) -> None:
        """Suspend the calling task."""

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        """Schedule a callback on the event loop after a delay."""

    def call_soon(self, callback: Callable[[], None]) -> Timer:
        """Schedule a callback for the next event loop iteration."""


class Rng(Protocol):
    """Source of randomness, seeded in simulation."""

    def random(self) -> float:
        """Return a number in [0, 1)."""

    def token(self, bytes_count: int) -> bytes:
        """Return unpredictable bytes."""


class Disk(Protocol):
    """Access to the small files of a data directory: identity, locks and manifests."""

    def read(self, path: str) -> bytes | None:
        """Return the file's content, or None if it does not exist."""

    def write(self, path: str, content: bytes) -> None:
        """Replace the file atomically, syncing both it and its directory."""

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""

    def make_directory(self, path: str) -> None:
        """Create a directory and its parents, for this user alone."""

    def has_free_space(self, path: str, size: int) -> bool:
        """Check that `size` bytes fit in an existing directory, leaving no files behind."""

    def remove_tree(self, path: str) -> None:
        """Remove a directory recursively, if it exists."""

    def lock(self, path: str) -> Callable[[], None]:
        """Lock a file exclusively and return the unlock function.

        Raises `DataDirectoryError`, naming the holder's pid, if it is already locked.
        """


class LogFile(Protocol):
    """An open WAL segment. Methods block and propagate every `OSError`."""

    def size(self) -> int:
        """Return the size in bytes, including preallocated space."""

    def read(self, offset: int, count: int) -> bytes:
        """Read `count` bytes, or fewer at the end of the file."""

    def write_at(self, offset: int, content: bytes) -> None:
        """Write all of `content`. It is not durable until `sync` returns."""

    def sync(self) -> None:
        """Call fdatasync. Never retry after an `OSError`: the data may have been dropped."""

    def close(self) -> None:
        """Close without syncing. Idempotent."""


class LogDisk(Protocol):
    """File system access for one replica's WAL, with an ordered background work queue."""

    def make_directory(self, path: str) -> None:
        """Create a directory and its parents, for this user alone."""

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""

    def create(self, path: str, size: int) -> LogFile:
        """Create or replace a file, preallocating `size` zero bytes."""

    def open(self, path: str, *, writable: bool) -> LogFile:
        """Open an existing file."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically. Durable after `sync_directory`."""

    def remove(self, path: str) -> None:
        """Remove a file. Durable after `sync_directory`."""

    def sync_directory(self, path: str) -> None:
        """Make file creations, renames and removals in a directory durable."""

    def lock(self, path: str) -> Callable[[], None]:
        """Lock a file exclusively and return the unlock function.

        Raises `DataDirectoryError`, naming the holder's pid, if it is already locked.
        """

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Run `work` off the event loop in submission order, then call `done` on the loop.

        `done` receives the `OSError` that `work` raised, or None. Any other exception is a bug and
        goes to the loop's exception handler.
        """

    def drain(self) -> None:
        """Block until all submitted work has run. Callbacks may still be pending."""

    def close(self) -> None:
        """Drain the queue and stop accepting work."""


@dataclass(frozen=True, slots=True)
class TcpState:
    """The kernel's view of a connection."""

    segments_received: int
    has_unacknowledged: bool
    min_rtt_seconds: float


class Stream(Protocol):
    """The local end of an ordered byte stream."""

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is full. If so, stop writing until `on_drain` is called."""

    @property
    def is_self_connected(self) -> bool:
        """Whether the socket connected to itself, as TCP can when dialling an unused port."""

    def read_tcp_state(self) -> TcpState | None:
        """Return None if the operating system does not report it."""

    def write(self, data: bytes) -> None:
        """Send data, buffering it if necessary."""

    def abort(self) -> None:
        """Close immediately, discarding buffered data. The handler receives `on_close`."""


class StreamHandler(Protocol):
    """Receiver of stream events, called sequentially on the event loop."""

    def on_open(self, stream: Stream) -> None:
        """Handle an established connection."""

    def on_data(self, data: memoryview) -> None:
        """Handle incoming bytes. The view is valid only during this call."""

    def on_drain(self) -> None:
        """Resume writing after the send buffer has drained."""

    def on_close(self, problem: str) -> None:
        """Handle a closed connection or a failed connection attempt. Called once."""


class Net(Protocol):
    """Byte streams between IP addresses for the Raft transport. Does no name resolution."""

    def listen(
        self,
        host: str,
        port: int,
        admit: Callable[[str], StreamHandler | None],
        on_error: Callable[[OSError], None],
    ) -> Callable[[], None]:
        """Accept connections and return a function that stops listening.

        Args:
            host: IP address to bind, or a name for one of this machine's addresses.
            port: Port to bind.
            admit: Takes the remote address and returns a handler, or None to close the connection.
            on_error: Receives accept errors, such as descriptor exhaustion. The listener retries.

        Raises:
            OSError: The address cannot be bound.
        """

    def connect(self, host: str, port: int, handler: StreamHandler) -> Callable[[], None]:
        """Start resolving and connecting, and return a function that cancels the pending attempt."""

    def can_bind(self, host: str, port: int) -> bool:
        """Return whether the address is free."""


class ChildProcess(Protocol):
    """A child process that exchanges frames with its parent over pipes."""

    async def send(self, frame: bytes) -> None:
        """Send a frame, waiting while the pipe is full."""

    async def receive(self) -> bytes:
        """Return the next frame. Raises `EOFError` once the child has exited."""

    async def stop(self) -> None:
        """Close the child's input and wait for it to exit, killing it on timeout."""

    async def kill(self) -> None:
        """Kill the child immediately. `receive` then raises `EOFError`."""

    @property
    def pid(self) -> int:
        """The process id."""


class Spawner(Protocol):
    """Starts child processes as fresh interpreters, never as forked copies."""

    async def start_child(self, module: str, arguments: Sequence[str]) -> ChildProcess:
        """Run `python -m module arguments...`."""


@dataclass(frozen=True, slots=True)
class RaftSnapshot:
    """A snapshot as transferred between replicas.

    The service leaves `term` and `members` empty for Raft to fill in.

    Attributes:
        index: Index of the last included entry.
        term: Term of that entry.
        members: Encoded cluster configuration as of that entry.
        manifest: The service's metadata, opaque to Raft.
        state: The service's encoded state, opaque to Raft.
    """

    index: int
    term: int
    members: bytes
    manifest: bytes
    state: bytes


class SnapshotMachine(Protocol):
    """The state machine's snapshot and recovery operations. Raft takes `apply` separately."""

    def installed_snapshot(self) -> RaftSnapshot | None:
        """Return the recovered snapshot, without its state, if another replica sent it."""

    def begin(self, first_index: int) -> int:
        """Take the log's first index and return the last index that the state includes.

        Called once, before any entry is applied.
        """

    async def latest_snapshot(self, min_index: int) -> RaftSnapshot | None:
        """Return the newest durable snapshot, or None if the state is behind `min_index`."""

    def can_send_snapshot(self, index: int) -> bool:
        """Return whether the snapshot at `index` is verified for sending. Polled until true."""

    async def persist_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Make a received snapshot durable. No entries are applied in the meantime.

        Raises `DataDirectoryError` on failure.
        """

    def restore_snapshot(self, snapshot: RaftSnapshot) -> Awaitable[None] | None:
        """Replace the state with the snapshot last passed to `persist_snapshot`.

        Returns an awaitable if that has to wait for a read of the old state.
        """


@dataclass(frozen=True, slots=True)
class RaftMember:
    """A replica's record in the cluster configuration.

    Attributes:
        raft, grpc, http: Addresses as host:port; empty in embedded mode.
        is_voter: False for a learner.
        incarnation: Id of the data directory bound to this membership. Empty accepts any.
    """

    replica_id: str
    raft: str
    grpc: str
    http: str
    is_voter: bool
    incarnation: bytes


class Consensus(Protocol):
    """The replicated log: delivers opaque entries to every replica in the same order."""

    async def start(self) -> None:
        """Join the cluster. A sole member applies its committed entries before returning."""

    async def propose(self, entry: bytes) -> object:
        """Replicate an entry and return the local result of `apply`.

        Raises `NotLeader` or `NoLeader` if it was not applied, `OutcomeUnknown` if it may be.
        """

    async def read_index(self) -> int:
        """Return an applied index that covers all writes acknowledged before this call.

        Raises `NotLeader` or `NoLeader`.
        """

    async def stop(self) -> None:
        """Disconnect and stop applying entries."""

    def transfer_leadership(self, to_replica_id: str) -> Awaitable[str]:
        """Transfer leadership and return the new leader's id."""

    def compact(self, index: int) -> None:
        """Allow compaction up to `index`, which must be applied and in a durable snapshot."""

    async def add_member(self, member: RaftMember) -> int:
        """Add a learner, to be promoted once it catches up.

        Returns the log index of the change, or raises `Rejected`.
        """

    async def remove_member(self, replica_id: str) -> int:
        """Remove a member and return the log index of the change, or raise `Rejected`."""

    async def replace_member(self, replica_id: str) -> int:
        """Let a member rejoin with an empty data directory.

        Returns the log index of the change, or raises `Rejected`.
        """

    @property
    def members(self) -> tuple[RaftMember, ...]:
        """The latest configuration, committed or not, sorted by replica id."""

    @property
    def committed_members(self) -> tuple[RaftMember, ...]:
        """The latest committed configuration."""

    def progress(self) -> dict[str, tuple[int, float]]:
        """Return (match index, seconds since last response) for each peer. Leader only."""

    @property
    def is_member(self) -> bool:
        """Whether this replica is a voter or a learner. False after its disk was wiped."""

    @property
    def is_removed(self) -> bool:
        """Whether this replica has been removed from the cluster."""

    @property
    def mismatched_members(self) -> frozenset[str]:
        """Ids of the members that respond with the wrong incarnation. Leader only."""

    @property
    def is_leader(self) -> bool:
        """Whether this replica is the leader and has applied an entry of its own term."""

    @property
    def is_transferring(self) -> bool:
        """Whether this leader rejects proposals because it is transferring leadership."""

    @property
    def role(self) -> str:
        """The Raft role: `leader`, `follower` or `candidate`."""

    @property
    def leader_commit_index(self) -> int:
        """The highest index known to be committed, even if this replica lacks the entry."""

    @property
    def leaderless_seconds(self) -> float:
        """How long this replica has been running without an active leader; 0 if it has one."""

    @property
    def leader_id(self) -> str:
        """The leader's replica id, or empty if unknown."""

    @property
    def term(self) -> int:
        """Raft's current term."""

    @property
    def commit_index(self) -> int:
        """Raft's commit index."""

    @property
    def applied_index(self) -> int:
        """The last applied index, counting no-op and configuration entries."""


class Peers(Protocol):
    """Service-level messaging between members, carried by the Raft transport."""

    @property
    def peer_ids(self) -> tuple[str, ...]:
        """Replica ids of the other members, sorted."""

    @property
    def leader_id(self) -> str:
        """The leader's replica id, or empty if unknown."""

    def send_message(self, replica_id: str, message: dict[str, Any]) -> bool:
        """Send a best-effort message without blocking. Return False if it was dropped."""

    def on_message(self, kind: str, callback: Callable[[str, dict[str, Any]], None]) -> None:
        """Register `callback(sender_id, message)` for messages whose `type` is `kind`."""


class EventReader(Protocol):
    """Read access to event blocks, by log index or by secondary index key."""

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        """Return up to `limit` (index, block) pairs in order, starting at `from_index`."""

    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        """Return the blocks indexed under `key` below `before_index`, newest first."""

    async def bounds(self) -> tuple[int, int]:
        """Return the lowest and highest stored index, or (0, 0) if the store is empty."""

    async def snapshots(self) -> list[int]:
        """Return the indexes of complete snapshots, newest first."""


class EventStore(EventReader, Protocol):
    """Storage for event blocks, their secondary indexes and state snapshots.

    A block encodes one log entry and its events. An index key is a short string such as `agent/a1`,
    `workflow/w` or `allocation/17`. Calls complete in order, but `append` may return before the
    block is durable.
    """

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        """Store a block, waiting while the backlog is full. Indexes increase, with gaps."""

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        """Write an immutable snapshot directory and return its path and size in bytes.

        The manifest is written last. Older snapshots stay until retention removes them.
        """

    async def load_snapshot(self) -> tuple[int, bytes, bytes] | None:
        """Return (index, state, manifest) of the newest intact snapshot, if any."""

    async def note(self) -> bytes:
        """Return the value last passed to `set_note`, or empty bytes."""

    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        """Store a metadata note and earlier (index, block, keys) records in one synced write."""

    async def sync(self) -> None:
        """Make all appended blocks durable."""

    async def close(self) -> None:
        """Sync and close the store."""


class PrunableStore(EventStore, Protocol):
    """An event store that can delete its oldest blocks, and snapshots."""

    async def size(self) -> int:
        """Return the approximate size of the blocks and keys in bytes."""

    async def prune(self, below_index: int) -> int:
        """Delete a bounded batch of blocks below an index, with their keys.

        Returns the number deleted. Repeat until that is 0.
        """

    async def snapshot_sizes(self) -> list[tuple[int, int]]:
        """Return the index and the size in bytes of each complete snapshot, newest first."""

    async def remove_snapshot(self, index: int) -> None:
        """Delete a snapshot, if it exists."""


class CheckableStore(PrunableStore, Protocol):
    """An event store on a disk, which can look for damage."""

    async def scrub(self, cursor: bytes) -> bytes:
        """Read a bounded part of the data, and return the cursor of the next. Raises `DataDirectoryError`.

        An empty cursor stands for the start, and for the end.
        """

    async def damaged_snapshots(self) -> list[int]:
        """Return the indexes of the recovery snapshots that fail their checksums."""

    async def is_snapshot_intact(self, index: int) -> bool:
        """Return whether a snapshot exists and passes its checksums."""
