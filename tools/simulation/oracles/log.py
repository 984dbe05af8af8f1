"""Check that replicas apply one history, and that clients observe it exactly once and in order."""

from typing import TYPE_CHECKING
from zlib import crc32

from raftalloc.core import invariants
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import CloseSession
from raftalloc.core.model.rejections import KEY_EXPIRED
from tools.simulation.oracles.violation import Violation

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Origin
    from raftalloc.core.model.records import Outcome
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.leader.proposer import ProposalResult
    from tools.simulation.replica import ReplicaProcess, SimStore

DIGEST_ENTRIES = 100
NEVER = 1 << 62


class LogOracle:
    """Treats the first application of each entry as the reference for all replicas and callers."""

    def __init__(self, check_every: int) -> None:
        self.checked = 0
        self.last_index = 0
        self._check_every = check_every
        self._entries: dict[int, int] = {}
        self._chains: dict[int, bytes] = {}
        self._contents: dict[int, str] = {}
        self._outcomes: dict[tuple[int, Origin], list[Outcome]] = {}
        self._executed_at: dict[Origin, int] = {}
        self._floors: dict[int, int] = {}
        """The highest acknowledged sequence by session, or `NEVER` once it is closed."""
        self._at_ms = 0
        self.acknowledged: list[tuple[int, Origin, Outcome]] = []
        self.has_bit_flip = False
        """After a bit flip, a corrupt leader may give callers sessions that do not exist."""
        self.known_index = 0
        """The highest index that any client has seen in a response or a read."""

    def on_applied(self, process: ReplicaProcess, index: int, data: bytes) -> None:
        """Check an entry that a replica applied or skipped."""
        digest = crc32(data)
        if self._entries.setdefault(index, digest) != digest:
            detail = f"{process.replica_id} applies a different entry at {index}"
            raise Violation("state-machine-safety", detail)
        engine = process.engine
        if engine.index != index:
            return  # The state recovered from the event store is already past this entry.
        if self._chains.setdefault(index, engine.chain) != engine.chain:
            raise Violation("digests", f"the chain of {process.replica_id} differs at {index}")
        if index % DIGEST_ENTRIES == 0:
            self._compare_contents(process, index)

    def on_snapshot_installed(self, process: ReplicaProcess) -> None:
        """Check the state that a replica installed from a snapshot."""
        index = process.engine.index
        if self._chains.get(index) != process.engine.chain:
            raise Violation("digests", f"the chain of {process.replica_id} differs at {index}")
        self._compare_contents(process, index)

    def check_history(self, process: ReplicaProcess, store: SimStore) -> None:
        """Check that the stored blocks form an unbroken hash chain up to the replica's state."""
        chain, blocks = entries.CHAIN_START, store.all_blocks()
        for index, data in blocks:
            block = entries.decode_block(data)
            chain = entries.next_chain(chain, index, block.entry, block.events)
            if block.chain != chain:
                raise Violation("history", f"{process.replica_id} lacks events before {index}")
        head = blocks[-1][0] if blocks else 0
        if head == process.engine.index and chain != process.engine.chain:
            raise Violation(
                "history", f"the events of {process.replica_id} do not lead to its state"
            )

    def on_entry(self, engine: Engine, entry: AppliedEntry) -> None:
        """Check cluster time, exactly-once execution and invariants when an entry is first applied."""
        if entry.index <= self.last_index:
            return
        self.last_index = entry.index
        if entry.at_ms < self._at_ms:
            raise Violation("monotonic-time", f"cluster time goes backwards at index {entry.index}")
        self._at_ms = entry.at_ms
        for envelope, outcome in zip(entry.commands, entry.outcomes, strict=True):
            if isinstance(envelope.command, CloseSession):
                self._floors[envelope.command.session] = NEVER
            if envelope.origin.session or envelope.origin.key:
                self._check_call(entry.index, envelope.origin, outcome)
        if entry.index % self._check_every == 0:
            self.checked += 1
            broken = invariants.check(engine.state)
            if broken:
                raise Violation("invariants", f"at index {entry.index}: {broken[0]}")

    def _check_call(self, index: int, origin: Origin, outcome: Outcome) -> None:
        """Check that a call is applied at most once, and expires exactly when its client gives it up."""
        # A duplicate can share an entry with a call that acknowledges it.
        self._outcomes.setdefault((index, origin), []).append(outcome)
        floor = self._floors.get(origin.session, 0)
        is_late = origin.session != 0 and origin.sequence <= floor
        if is_expired(outcome):
            if not is_late and not self.has_bit_flip:
                # A run is shorter than the retention period, which excludes outages and clock jumps.
                raise Violation("session-retention", f"{origin} expires early, at {index}")
            return
        if not outcome.replayed:
            before = self._executed_at.setdefault(origin, index)
            if before != index:
                raise Violation(
                    "exactly-once", f"{origin} is applied at {before} and again at {index}"
                )
            self._floors[origin.session] = max(floor, origin.acknowledged)
        if is_late and not self.has_bit_flip:
            raise Violation("late-duplicate", f"{origin} is not rejected at {index}")

    def on_response(self, origin: Origin, result: ProposalResult, outcome: Outcome) -> None:
        """Check a caller's response against the log."""
        self.acknowledged.append((result.index, origin, outcome))
        self.known_index = max(self.known_index, result.index)
        if outcome not in self._outcomes.get((result.index, origin), ()):
            raise Violation(
                "lost-write", f"{origin} got a response that differs from entry {result.index}"
            )

    def on_read(self, process: ReplicaProcess, known_index: int, index: int) -> None:
        """Check that a read sees at least the index that was known when it began."""
        if index < known_index:
            detail = f"a read on {process.replica_id} sees {index}, {known_index} was known before"
            raise Violation("stale-read", detail)
        self.known_index = max(self.known_index, index)

    def check_converged(self, processes: list[ReplicaProcess]) -> None:
        """Check digests, acknowledged writes and invariants once the replicas have converged."""
        index = processes[0].engine.index
        for process in processes:
            self._compare_contents(process, index)
            if self._chains.get(index, process.engine.chain) != process.engine.chain:
                raise Violation("digests", f"the chain of {process.replica_id} differs at {index}")
        for acknowledged_index, origin, outcome in self.acknowledged:
            was_done = (
                is_expired(outcome) or self._executed_at.get(origin, NEVER) <= acknowledged_index
            )
            if acknowledged_index > index or not was_done:
                raise Violation(
                    "lost-write",
                    f"{origin} was acknowledged at {acknowledged_index}, the log ends at {index}",
                )
        broken = invariants.check(processes[0].engine.state)
        if broken:
            raise Violation("invariants", f"at the end: {broken[0]}")

    def _compare_contents(self, process: ReplicaProcess, index: int) -> None:
        content = process.engine.digests()[2]
        if self._contents.setdefault(index, content) != content:
            raise Violation("digests", f"the content of {process.replica_id} differs at {index}")


def is_expired(outcome: Outcome) -> bool:
    """Return whether the request was rejected because its idempotency record has expired."""
    return outcome.rejection is not None and outcome.rejection.code == KEY_EXPIRED
