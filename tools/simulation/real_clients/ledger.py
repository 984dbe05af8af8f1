"""The true history of every request and grant, folded from the committed log."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.core.model import commands, events
from raftalloc.core.model.records import REJECTED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftalloc.core.model.records import Outcome
    from raftalloc.service.fsm.engine import AppliedEntry
    from tools.simulation.real_clients.process import ClientProcess


@dataclass(eq=False)
class Request:
    """A request, with all of its grants and their replacements."""

    id: int
    agent_id: str
    owner: ClientProcess | None
    has_lease: bool
    made_at: float
    waiting_count: int = 0
    grants: list[Grant] = field(default_factory=list)
    end_reasons: set[str] = field(default_factory=set)
    renewed_at: float = 0.0
    ended_at: float = 0.0

    @property
    def is_live(self) -> bool:
        return bool(self.waiting_count) or any(not each.end_reason for each in self.grants)


@dataclass(eq=False)
class Grant:
    event: events.Granted
    request: Request
    renewed_at: float
    end_reason: str = ""
    ended_at: float = 0.0
    replacement: Grant | None = None


@dataclass(frozen=True)
class Write:
    """An applied command of a client that changed a request."""

    name: str
    sender: ClientProcess
    request: Request


class Ledger:
    def __init__(self, processes: Sequence[ClientProcess], note: Callable[[str], None]) -> None:
        self._processes = processes
        self._note = note
        self._index = 0
        self.requests: dict[int, Request] = {}
        self.grants: dict[int, Grant] = {}

    def requests_of(self, agent_id: str) -> list[Request]:
        return [each for each in self.requests.values() if each.agent_id == agent_id]

    def record(self, entry: AppliedEntry, now: float) -> list[Write]:
        """Fold an entry unless another replica has applied it first, and return its clients' writes."""
        if entry.index <= self._index:
            return []
        self._index = entry.index
        writes: list[Write] = []
        for envelope, outcome in zip(entry.commands, entry.outcomes, strict=True):
            if outcome.subject and not outcome.replayed and outcome.status != REJECTED:
                writes += self._record_command(envelope, outcome, now)
        for record in entry.events:
            self._record_event(record.event, now)
        return writes

    def _record_command(
        self, envelope: commands.CommandEnvelope, outcome: Outcome, now: float
    ) -> Iterator[Write]:
        command = envelope.command
        sender = self._sender_of(envelope.origin)
        name = type(command).__name__
        match command:
            case commands.Allocate():
                request = Request(
                    outcome.subject, command.agent_id, sender, bool(command.lease_ttl_ms), now
                )
                self.requests[request.id] = request
            case commands.Renew() | commands.Resize() | commands.Release() if sender:
                yield Write(name, sender, self.grants[command.allocation_id].request)
            case commands.RenewWait() | commands.Cancel() if sender:
                yield Write(name, sender, self.requests[command.request_id])

    def _sender_of(self, origin: commands.Origin) -> ClientProcess | None:
        for process in self._processes:
            has_caller_id = origin.key and origin.sequence in process.caller_ids
            if has_caller_id or origin.session in process.session_ids:
                return process
        return None

    def _record_event(self, event: events.Event, now: float) -> None:
        match event:
            case events.Queued():
                request = self.requests[event.request_id]
                request.waiting_count = event.count - len(request.grants)
                self._note(f"log: {event.agent_id} queues {event.request_id}")
            case events.Granted():
                self._record_grant(event, now)
            case events.Renewed():
                grant = self.grants[event.allocation_id]
                grant.renewed_at = grant.request.renewed_at = now
            case events.WaitRenewed():
                self.requests[event.request_id].renewed_at = now
            case events.Stayed():
                self.grants[event.allocation_id].replacement = None
            case events.Withdrawn():
                request = self.requests[event.request_id]
                request.waiting_count = 0
                request.ended_at = now
                request.end_reasons.add(event.reason)
                self._note(f"log: {event.agent_id} leaves {event.request_id}: {event.reason}")
            case events.Ended():
                grant = self.grants[event.allocation_id]
                grant.end_reason = event.reason
                grant.ended_at = grant.request.ended_at = now
                if grant.replacement is None:
                    grant.request.end_reasons.add(event.reason)
                self._note(f"log: {event.agent_id} ends {event.allocation_id}: {event.reason}")

    def _record_grant(self, event: events.Granted, now: float) -> None:
        original = self.grants.get(event.replaces)
        request = original.request if original else self.requests[event.request_id]
        grant = self.grants[event.allocation_id] = Grant(event, request, now)
        request.grants.append(grant)
        if original:
            original.replacement = grant
        elif request.waiting_count:
            request.waiting_count -= 1
        replaces = f" for {event.replaces}" if original else ""
        self._note(f"log: {event.agent_id} gets {event.allocation_id} on {event.node_id}{replaces}")
