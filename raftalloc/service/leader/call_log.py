"""Write denials, disclosures and replica changes to the log, from any replica, at a bounded rate.

A replica sends one report a second at most. Repeated calls share a record, which counts them. While
there is no leader, the records wait in memory.

A follower sends `calls_report` (`id`, `entry`) to the leader until it answers `calls_recorded` (`id`).
Delivery is at least once: a change of leader can repeat a report.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.audit import CLUSTER, SYSTEM_PRINCIPAL, RecordCall
from raftalloc.core.model.commands import CommandEnvelope, Entry, Origin
from raftalloc.errors import RaftallocError
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.runtime.ports import Clock, Peers, Rng
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import Proposer

REPORT_SECONDS: Final = 1.0
DETAILED_MAX: Final = 16
"""Records per report and category that name a method. As many again name only a principal."""
ATTEMPT_SECONDS: Final = 2.0
logger = get_logger(__name__)


class CallTally:
    """Calls that are waiting to be reported. Its size is bounded, and no call goes uncounted."""

    def __init__(self) -> None:
        self._by_category: dict[str, dict[tuple[str, ...], tuple[str, RecordCall]]] = {}
        self._repeats: dict[tuple[str, ...], int] = {}

    def __bool__(self) -> bool:
        return bool(self._by_category)

    def add(self, principal: str, call: RecordCall) -> None:
        """Count a call in the most specific record that exists or has room."""
        records = self._by_category.setdefault(call.category, {})
        detail = f"{call.target} {call.detail}" if call.category == CLUSTER else call.target
        key: tuple[str, ...] = (call.category, call.outcome, principal, call.method, detail)
        if key not in records and len(records) >= DETAILED_MAX:
            if key[:3] not in records and len(records) >= 2 * DETAILED_MAX:
                principal = SYSTEM_PRINCIPAL
            key = (call.category, call.outcome, principal)
            call = RecordCall(call.category, "", call.outcome, call.replica_id, call.called_ms)
        if key in records:
            self._repeats[key] = self._repeats.get(key, 0) + 1
        else:
            records[key] = principal, call

    def take(self) -> list[CommandEnvelope]:
        """Remove and return the records."""
        envelopes = [
            CommandEnvelope(replace(call, suppressed=self._repeats.get(key, 0)), Origin(principal))
            for records in self._by_category.values()
            for key, (principal, call) in records.items()
        ]
        self._by_category = {}
        self._repeats = {}
        return envelopes


class CallLog:
    """Reports this replica's calls and, on the leader, proposes the reports of the others."""

    def __init__(
        self,
        *,
        engine: Engine,
        proposer: Proposer,
        peers: Peers,
        clock: Clock,
        rng: Rng,
        batch_commands: int,
    ) -> None:
        self._engine = engine
        self._proposer = proposer
        self._peers = peers
        self._clock = clock
        self._rng = rng
        self._batch_commands = batch_commands
        self._tally = CallTally()
        self._reporter: asyncio.Task[None] | None = None
        self._attempt: asyncio.Task[bool] | None = None
        self._awaited: tuple[bytes, asyncio.Event] | None = None
        self._relays: dict[str, asyncio.Task[None]] = {}
        self._last_relayed: dict[str, bytes] = {}
        self._is_closed = False
        peers.on_message("calls_report", self._on_report)
        peers.on_message("calls_recorded", self._on_recorded)

    def add(self, principal: str, call: RecordCall) -> None:
        """Record a call soon. This neither waits nor fails."""
        self._tally.add(principal, call)
        if self._reporter is None and not self._is_closed:
            self._reporter = asyncio.create_task(self._report_all(), name="call-log")

    async def add_now(self, principal: str, call: RecordCall) -> None:
        """On the leader, put a record in the log ahead of the action that it announces.

        The action may be the one that restores the quorum, so the wait for a commit is limited.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(ATTEMPT_SECONDS):
                await self._proposer.submit([CommandEnvelope(call, Origin(principal))])

    async def close(self) -> None:
        """Stop, after one last attempt to report the waiting calls. Idempotent."""
        self._is_closed = True
        reporter = self._reporter
        self._reporter = None
        tasks = [task for task in (reporter, *self._relays.values()) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        attempt = self._attempt
        self._attempt = None
        is_complete = attempt is None or await attempt
        if self._tally:
            is_complete &= await self._deliver(self._rng.token(8), self._tally.take())
        if not is_complete:
            logger.warning("stopping with calls that the audit trail has not recorded")

    async def _report_all(self) -> None:
        while self._tally:
            if self._peers.leader_id:
                try:
                    await self._report(self._rng.token(8), self._tally.take())
                except Exception as error:  # noqa: BLE001 - later calls must still be recorded
                    self._engine.guard.report("audit", error)
            await self._clock.sleep(REPORT_SECONDS)
        self._reporter = None

    async def _report(self, report_id: bytes, envelopes: Sequence[CommandEnvelope]) -> None:
        while True:
            # Shielded, so that `close` can let it finish.
            self._attempt = asyncio.create_task(self._deliver(report_id, envelopes))
            if await asyncio.shield(self._attempt):
                return
            await self._clock.sleep(REPORT_SECONDS)

    async def _deliver(self, report_id: bytes, envelopes: Sequence[CommandEnvelope]) -> bool:
        """Make one attempt, and return whether the report is known to be in the log."""
        if not self._peers.leader_id:
            return False
        try:
            async with asyncio.timeout(ATTEMPT_SECONDS):
                if self._peers.leader_id not in self._peers.peer_ids:
                    await self._propose(envelopes)
                    return True
                self._awaited = report_id, (is_recorded := asyncio.Event())
                entry = entries.encode_entry(Entry(0, "", envelopes))
                message = {"type": "calls_report", "id": report_id, "entry": entry}
                return (
                    self._peers.send_message(self._peers.leader_id, message)
                    and await is_recorded.wait()
                )
        except TimeoutError, RaftallocError:
            return False

    async def _propose(self, envelopes: Sequence[CommandEnvelope]) -> None:
        for start in range(0, len(envelopes), self._batch_commands):
            await self._proposer.submit(envelopes[start : start + self._batch_commands])

    def _on_recorded(self, _replica_id: str, message: dict[str, Any]) -> None:
        if self._awaited is not None and self._awaited[0] == message["id"]:
            self._awaited[1].set()

    def _on_report(self, replica_id: str, message: dict[str, Any]) -> None:
        if not self._is_closed and replica_id not in self._relays and self._peers.leader_id:
            task = asyncio.create_task(self._relay(replica_id, message), name="call-log-relay")
            self._relays[replica_id] = task
            task.add_done_callback(lambda _: self._relays.pop(replica_id))

    async def _relay(self, replica_id: str, message: dict[str, Any]) -> None:
        """Propose a follower's report. After a failure, the follower sends it again."""
        with suppress(RaftallocError, ValueError):
            if self._last_relayed.get(replica_id) != message["id"]:
                envelopes = entries.decode_entry(message["entry"]).envelopes
                await self._propose([e for e in envelopes if isinstance(e.command, RecordCall)])
                self._last_relayed[replica_id] = message["id"]
            self._peers.send_message(replica_id, {"type": "calls_recorded", "id": message["id"]})
