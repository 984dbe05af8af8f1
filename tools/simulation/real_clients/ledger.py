"""The true history of every request and grant, folded from the committed log."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.core.model import commands, events
from raftalloc.core.model.records import REJECTED
from tools.simulation.clock import WALL_START_MS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftalloc.core.model.records import Outcome
    from raftalloc.service.fsm.engine import AppliedEntry
    from tools.simulation.real_clients.calls import Call, Calls
    from tools.simulation.real_clients.process import ClientProcess


@dataclass(eq=False)
class Request:
    """A request, with all of its grants and their replacements."""

    id: int
    agent_id: str
    owners: list[ClientProcess | None]
    """The process that made it, and any that have resumed it."""
    call: Call | None
    lease_seconds: float
    made_at: float
    renewed_at: float
    """When its wait or any of its grants was last renewed."""
    wait_renewed_at: float
    decided_at: float
    """When its last member left the queue."""
    waiting_count: int = 0
    grants: list[Grant] = field(default_factory=list)
    end_reasons: set[str] = field(default_factory=set)
    ended_at: float = 0.0

    @property
    def is_live(self) -> bool:
        return bool(self.waiting_count) or any(not each.end_reason for each in self.grants)


@dataclass(eq=False)
class Grant:
    event: events.Granted
    request: Request
    call: Call | None
    original: Grant | None
    granted_at: float
    renewed_at: float
    confirmed_at: float
    """The time of the grant, or of the last renewal by an owner or the operator."""
    ends_ms: int
    client_renewals: list[float] = field(default_factory=list)
    noticed_at: float = math.inf
    """Since when it has had a preemption notice."""
    notice_count: int = 0
    end_reason: str = ""
    ended_at: float = 0.0
    replacement: Grant | None = None
    has_had_replacement: bool = False

    @property
    def id(self) -> int:
        return self.event.allocation_id

    @property
    def lease_seconds(self) -> float:
        return self.request.lease_seconds

    @property
    def ended_ms(self) -> int:
        return WALL_START_MS + round(1000 * self.ended_at)


@dataclass(frozen=True)
class Write:
    """An applied command of a client that changed a request."""

    name: str
    sender: ClientProcess
    request: Request
    grant: Grant | None = None


@dataclass(frozen=True)
class End:
    """The end of a grant, or of a request's wait."""

    reason: str
    request: Request
    grant: Grant | None = None


class Ledger:
    def __init__(
        self, processes: Sequence[ClientProcess], calls: Calls, note: Callable[[str], None]
    ) -> None:
        self._processes = processes
        self._calls = calls
        self._note = note
        self._index = 0
        self.requests: dict[int, Request] = {}
        self.grants: dict[int, Grant] = {}
        self.on_grant: Callable[[Grant], None] = lambda _: None

    @property
    def live_grants(self) -> list[Grant]:
        return [each for each in self.grants.values() if not each.end_reason]

    def requests_of(self, agent_id: str) -> list[Request]:
        return [each for each in self.requests.values() if each.agent_id == agent_id]

    def record_resumption(self, call: Call) -> None:
        grant: Grant | None = self.grants[call.members[0].id]
        while grant is not None:
            grant.request.owners.append(call.process)
            grant.call = call
            grant = grant.replacement

    def record(self, entry: AppliedEntry, now: float) -> list[Write | End]:
        """Fold an entry unless another replica has applied it first, and return what the oracles check."""
        if entry.index <= self._index:
            return []
        self._index = entry.index
        changes: list[Write | End] = []
        for envelope, outcome in zip(entry.commands, entry.outcomes, strict=True):
            if outcome.subject and not outcome.replayed and outcome.status != REJECTED:
                changes += self._record_command(envelope, outcome, now)
        for record in entry.events:
            changes += self._record_event(record.event, now)
        return changes

    def _record_command(
        self, envelope: commands.CommandEnvelope, outcome: Outcome, now: float
    ) -> Iterator[Write]:
        command = envelope.command
        sender = self._sender_of(envelope.origin)
        name = type(command).__name__
        match command:
            case commands.Allocate():
                self.requests[outcome.subject] = Request(
                    outcome.subject,
                    command.agent_id,
                    [sender],
                    self._calls.find(sender, command.agent_id, command.workflow_id),
                    command.lease_ttl_ms / 1000,
                    made_at=now,
                    renewed_at=now,
                    wait_renewed_at=now,
                    decided_at=now,
                )
            case commands.Renew() | commands.Resize() | commands.Release():
                grant = self.grants[command.allocation_id]
                if name == "Renew" and (sender is None or sender in grant.request.owners):
                    grant.confirmed_at = now
                    grant.client_renewals += [now] if sender else []
                if sender:
                    yield Write(name, sender, grant.request, grant)
            case commands.RenewWait() | commands.Cancel() if sender:
                yield Write(name, sender, self.requests[command.request_id])

    def _sender_of(self, origin: commands.Origin) -> ClientProcess | None:
        for process in self._processes:
            has_caller_id = origin.key and origin.sequence in process.caller_ids
            if has_caller_id or origin.session in process.session_ids:
                return process
        return None

    def _record_event(self, event: events.Event, now: float) -> Iterator[End]:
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
                grant.ends_ms = event.ends_ms
            case events.WaitRenewed():
                request = self.requests[event.request_id]
                request.renewed_at = request.wait_renewed_at = now
            case events.Preempting():
                grant = self.grants[event.allocation_id]
                grant.noticed_at = min(grant.noticed_at, now)
                grant.notice_count += 1
                self._note(f"log: {event.agent_id} has a notice for {event.allocation_id}")
            case events.Spared():
                self.grants[event.allocation_id].noticed_at = math.inf
            case events.Stayed():
                self.grants[event.allocation_id].replacement = None
            case events.Withdrawn():
                request = self.requests[event.request_id]
                request.waiting_count = 0
                request.ended_at = request.decided_at = now
                request.end_reasons.add(event.reason)
                self._note(f"log: {event.agent_id} leaves {event.request_id}: {event.reason}")
                yield End(event.reason, request)
            case events.Ended():
                grant = self.grants[event.allocation_id]
                grant.end_reason = event.reason
                grant.ended_at = grant.request.ended_at = now
                if grant.replacement is None:
                    grant.request.end_reasons.add(event.reason)
                self._note(f"log: {event.agent_id} ends {event.allocation_id}: {event.reason}")
                yield End(event.reason, grant.request, grant)

    def _record_grant(self, event: events.Granted, now: float) -> None:
        original = self.grants.get(event.replaces)
        request = original.request if original else self.requests[event.request_id]
        call = original.call if original else request.call
        grant = Grant(event, request, call, original, now, now, now, event.ends_ms)
        self.grants[grant.id] = grant
        request.grants.append(grant)
        if original:
            original.replacement = grant
            original.has_had_replacement = True
        elif request.waiting_count:
            request.waiting_count -= 1
            request.decided_at = now
        replaces = f" for {event.replaces}" if original else ""
        self._note(f"log: {event.agent_id} gets {grant.id} on {event.node_id}{replaces}")
        self.on_grant(grant)
