"""Keep a replica's revocation files current (see `audit.revocation_files`).

Writes run in a thread. One that fails is logged and retried, and never stops the replica.
"""

import asyncio
from typing import TYPE_CHECKING, Final, get_args

from raftalloc.audit.revocation_files import Change, RecordedEvent
from raftalloc.core.model.cluster import access
from raftalloc.runtime.system import start_thread
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftalloc.audit.revocation_files import RevocationFiles
    from raftalloc.core.state.access import Access
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine

RETRY_SECONDS: Final = 10.0
CLOSE_SECONDS: Final = 3.0
"""How long a stalled write may delay a shutdown."""
logger = get_logger(__name__)


class RevocationRecorder:
    """Create it when the engine has recovered, and before Raft starts."""

    def __init__(self, files: RevocationFiles, engine: Engine, clock: Clock) -> None:
        self._files = files
        self._engine = engine
        self._clock = clock
        self._pending: dict[object, Change] = {}
        self._is_due = asyncio.Event()
        self._is_closing = False
        self._failure = ""
        self._retry: asyncio.Task[None] | None = None
        self._access = engine.state.access
        self._tokens = _tokens_by_id(self._access)
        """A revoked token has left the state by the time that its event is observed."""
        self._note(self._access.revoked.values())
        self._is_due.set()  # The first pass also moves the files to the active key.
        engine.observe("audit", self._on_entry, access.TokenIssued, *get_args(RecordedEvent))
        engine.on_snapshot_install(engine.guard.wrap("audit", self._on_snapshot))
        self._task = asyncio.create_task(self._run(), name="revocations")

    async def close(self) -> None:
        """Write the remaining changes, and stop."""
        self._is_closing = True
        self._is_due.set()
        await asyncio.wait([self._task], timeout=CLOSE_SECONDS)
        for task in filter(None, (self._task, self._retry)):
            task.cancel()
            await asyncio.wait([task])

    def _on_entry(self, applied: AppliedEntry) -> None:
        events = [record.event for record in applied.events]
        issued = {each.token_id: each for each in events if isinstance(each, access.TokenIssued)}
        self._tokens.update(issued)
        self._note(each for each in events if isinstance(each, RecordedEvent))
        if issued:  # The state has dropped its expired tokens.
            self._tokens = _tokens_by_id(self._engine.state.access)

    def _on_snapshot(self) -> None:
        old, self._access = self._access, self._engine.state.access
        self._note(_find_changes(old, self._access))
        self._tokens = _tokens_by_id(self._access)

    def _note(self, events: Iterable[RecordedEvent]) -> None:
        state = self._engine.state
        for event in events:
            if isinstance(event, access.TokenRevoked):
                token = self._tokens.pop(event.token_id)
                change = Change(state.now_ms, state.index, event, token.digest, token.expires_ms)
            else:
                change = Change(state.now_ms, state.index, event)
            key = type(event), change.subject
            self._pending.pop(key, None)  # The order within an entry matters.
            self._pending[key] = change
            self._is_due.set()

    async def _run(self) -> None:
        await self._write_when_due()
        while not self._is_closing or (self._pending and self._is_due.is_set()):
            await self._write_when_due()

    async def _write_when_due(self) -> None:
        await self._is_due.wait()
        self._is_due.clear()
        if self._is_closing and not self._pending:
            return
        batch, now_ms = self._pending.copy(), self._engine.state.now_ms
        writing = start_thread("revocations", lambda: self._files.add([*batch.values()], now_ms))
        try:
            problems = await asyncio.wrap_future(writing)
        except Exception as error:  # noqa: BLE001 - an observer never stops the replica
            if str(error) != self._failure:
                logger.warning("cannot record revocations for a restore", why=str(error))
            self._failure = str(error)
            if self._retry is None or self._retry.done():
                self._retry = asyncio.create_task(self._retry_later())
            return
        self._failure = ""
        for problem in problems:
            logger.warning("a file of revocations was unreadable", why=problem)
        self._pending = {key: each for key, each in self._pending.items() if batch.get(key) != each}

    async def _retry_later(self) -> None:
        await self._clock.sleep(RETRY_SECONDS)
        self._is_due.set()


def _tokens_by_id(tables: Access) -> dict[int, access.TokenIssued]:
    return {token.token_id: token for token in tables.tokens.values()}


def _find_changes(old: Access, new: Access) -> Iterator[RecordedEvent]:
    """Yield the changes in the entries that a snapshot has skipped."""
    for digest in old.tokens.keys() - new.tokens.keys():
        yield access.TokenRevoked(old.tokens[digest].token_id, old.tokens[digest].principal)
    for serial in new.revoked.keys() - old.revoked.keys():
        yield new.revoked[serial]
    before, after = set(old.all_bindings()), set(new.all_bindings())
    for each in before - after:
        yield access.RoleUnbound(each.principal, each.role, each.quota, each.pool)
    yield from after - before
    if new.default_role != old.default_role:
        yield access.DefaultRoleSet(new.default_role)
