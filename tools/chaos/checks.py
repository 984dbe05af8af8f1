"""Check a history in one pass over the log. The models use only events, and no accounting of the server.

The log is the order of the writes, so linearizability needs no search: each call must take effect after everything
that was acknowledged before it began, and each read must equal the model at its index.

The checks, with the planted bugs that must fail them:

- `lost`: An acknowledged write is in the log, after that index and no later than its response says. Bug:
  `release-forgotten`; `no-sync` with `power`.
- `duplicated`: No command runs twice, no job gets extra grants, and fencing tokens increase.
- `over_capacity`: No grant or growth overcommits a node, device, provider or quota.
- `stale_read`, `wrong_read`: A read is at or after that index, and equals the model at its own index. Bug:
  `local-reads`.
- `watch`: A watch delivers exactly the matching events, in order, and none behind its reported progress. Bug:
  `events-dropped`.
- `over_rate_limit`: No interval `W` on the clients' clock admits more than `burst + rate * (W + 0.1 s)`. Bug:
  `fast-refill`.
- `guarantee`: A reservation is open throughout its window, keeps its capacity and refuses no draw that fits.
  Bug: `reservation-broken`.
- `isolation`: No grant, growth or reservation lands in a pool that is closed to its tenant. Bug:
  `pools-open`.
- `rollups`: Each replica's grant counts and allocated totals equal the model exactly, by tenant and kind.
  Bug: `rollups-late`.
- `access`: A token fails outside its scope and after its revocation. Bug: `tokens-ignored`.
- `lease`: A stall ends no lease that is being renewed, and an abandoned one expires.
- `time`: Cluster time stays within two minutes of real time. Bug: `wall-clock` with `clock`.
- `disagreement`, `digests`, `invariants`: Replicas store identical blocks without gaps, and have equal,
  consistent states.
- `liveness`, `start`: Writes resume within 60 s, replicas catch up within 90 s, and only the fault's victims
  exit.
- `error`: No call fails in a way that a fault cannot explain, such as a denial of a permitted request.
"""

import json
from collections import Counter, deque
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.ledger import Ledger
from raftalloc.cli.commands.demo.log import ParsedEvent
from raftalloc.cli.commands.demo.rate_limit import find_over_rate_limit
from raftalloc.core.codec import entries
from raftalloc.core.model import events as ev
from raftalloc.core.model.rules import RULES_4, RULES_13
from raftalloc.server.convert.events import detail_json, event_attributes
from tools.chaos.effects import recorded
from tools.chaos.history import PROGRESS
from tools.chaos.observers import TENANT, WATCHES
from tools.chaos.report import Violation
from tools.simulation.oracles.pools import GuaranteeOracle, IsolationOracle
from tools.simulation.oracles.violation import Violation as OracleViolation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from tools.chaos.history import History

_END: Final = 1 << 62
_CHANGES: Final = (ev.Granted, ev.Resized, ev.Ended)
"""The events that change an allocation's amounts."""


@dataclass(frozen=True, slots=True)
class Entry:
    """The events of one log index."""

    index: int
    at_ms: int
    events: Sequence[ev.Event]


def read_log(history: History) -> Iterator[Entry]:
    """Decode the history's copy of the log."""
    for (data,) in history.query("SELECT block FROM blocks ORDER BY log_index"):
        block = entries.decode_block(data)
        events = [record.event for record in entries.decode_events(block.events)]
        yield Entry(block.index, block.at_ms, events)


def check_history(history: History, log: Iterable[Entry]) -> list[Violation]:
    """Run every check."""
    watches = [name for (name,) in history.query("SELECT DISTINCT watch FROM deliveries")]
    checks = [
        Writes(history),
        Reads(history),
        Rollups(history),
        Capacity(),
        Pools(history),
        *(Watch(history, name) for name in watches),
    ]
    for entry in log:
        for check in checks:
            check.observe(entry)
    for check in checks:
        check.finish()
    over_limit = find_over_rate_limit(history.query("SELECT * FROM permits").fetchall())
    return [
        *(violation for check in checks for violation in check.violations),
        *(Violation(**asdict(each)) for each in over_limit),
    ]


class Check:
    """A check sees each entry in order, and is then told that the log has ended."""

    def __init__(self) -> None:
        self.violations: list[Violation] = []

    def observe(self, entry: Entry) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        """Report what is still outstanding."""

    def report(self, check: str, index: int, message: str, replica: str = "") -> None:
        self.violations.append(Violation(check, replica, index, message))


class Writes(Check):
    """Each acknowledged write is in the log once, between its call and its response. Fencing tokens increase."""

    # A migration or a node's change of state may already be under way, and the call then only confirms it.
    _LOST: Final = """
        SELECT * FROM writes AS w WHERE NOT EXISTS (
            SELECT 1 FROM effects AS e WHERE e.kind = w.kind AND e.subject = w.subject
            AND w.token IN (0, e.token) AND e.log_index <= w.log_index
            AND e.log_index > iif(w.kind IN ('Migrating', 'NodeStateChanged'), -1, w.floor))
        LIMIT 100"""
    _REPEATED: Final = """
        SELECT kind, subject, max(log_index) FROM effects WHERE kind IN ('Command', 'Granted')
        GROUP BY kind, subject HAVING count(*) > 1 LIMIT 100"""
    _OVERSERVED: Final = """
        SELECT * FROM jobs WHERE members < (
            SELECT count(*) FROM effects WHERE kind = 'Job' AND subject = workflow)
        LIMIT 100"""

    def __init__(self, history: History) -> None:
        super().__init__()
        self._history = history
        self._token = 0

    def observe(self, entry: Entry) -> None:
        for event in entry.events:
            for effect in recorded(event):
                self._history.add("effects", *effect, entry.index)
            if isinstance(event, ev.Granted):
                if event.token <= self._token:
                    message = f"fencing token {event.token} follows {self._token}"
                    self.report("duplicated", entry.index, message)
                self._token = max(self._token, event.token)

    def finish(self) -> None:
        query = self._history.query
        query("CREATE INDEX effects_by_subject ON effects (kind, subject, log_index, token)")
        for kind, subject, token, floor, index in query(self._LOST):
            message = f"{kind} {subject} (token {token}) is not in entries {floor + 1} to {index}"
            self.report("lost", index, message)
        for kind, subject, index in query(self._REPEATED):
            self.report("duplicated", index, f"{kind} {subject} is in the log twice")
        for workflow, members in query(self._OVERSERVED):
            self.report("duplicated", 0, f"job {workflow} got more than its {members} allocations")


class Reads(Check):
    """Each read is at least as new as every earlier response, and equals the live allocations at its index."""

    def __init__(self, history: History) -> None:
        super().__init__()
        self._reads = deque(history.query("SELECT * FROM reads ORDER BY log_index"))
        self._memory: dict[int, int] = {}
        self._memory_total = 0

    def observe(self, entry: Entry) -> None:
        self._compare(entry.index)
        for event in entry.events:
            if isinstance(event, _CHANGES):
                self._memory_total -= self._memory.pop(event.allocation_id, 0)
                if not isinstance(event, ev.Ended):
                    self._memory[event.allocation_id] = dict(event.demand).get("memory", 0)
                    self._memory_total += self._memory[event.allocation_id]

    def finish(self) -> None:
        self._compare(_END)

    def _compare(self, before_index: int) -> None:
        while self._reads and self._reads[0][0] < before_index:
            index, floor, replica, *seen = self._reads.popleft()
            if index < floor:
                message = f"a read that began after index {floor} was acknowledged saw {index}"
                self.report("stale_read", index, message, replica)
            if seen != (expected := [len(self._memory), self._memory_total]):
                message = f"a read saw [allocations, memory] = {seen}, and the log says {expected}"
                self.report("wrong_read", index, message, replica)


class Rollups(Check):
    """Each tenant's rollups equal its number of grants and the integral of its allocations over time.

    The integral up to time T is `level * T - moment`, where the moment sums each change times its time.
    From rules 4 on, a replacement is not charged for the provider amounts that its live original has.
    From rules 13 on, the rest is charged to no tenant until the original ends.
    """

    def __init__(self, history: History) -> None:
        super().__init__()
        self._answers = deque(history.query("SELECT * FROM rollups ORDER BY until_ms"))
        self._charged: dict[int, ev.Granted] = {}
        self._replacement_ids: set[int] = set()
        self._provider_parts: dict[int, set[tuple[tuple[str, int], str]]] = {}
        self._rules_version = 0
        self._grants: Counter[str] = Counter()
        self._levels: Counter[str] = Counter()
        self._moments: Counter[str] = Counter()
        self._previous_ms = 0

    def observe(self, entry: Entry) -> None:
        for event in entry.events:
            if isinstance(event, ev.LeaderTook):
                if event.skipped:
                    self._skip(max(entry.at_ms - event.gap_ms, self._previous_ms), entry.at_ms)
                self._stop_overdue(entry.at_ms)
        self._previous_ms = entry.at_ms
        self._compare(entry.at_ms)
        for event in entry.events:
            grant = self._charged.get(getattr(event, "allocation_id", 0))
            self._track_sharing(event, entry.at_ms)
            match event:
                case ev.Granted():
                    self._grants[f"{event.agent_type}/"] += not event.replaces
                    self._post(event, entry.at_ms, 1)
                case ev.Ended() if grant:
                    self._post(grant, entry.at_ms, -1)
                case ev.Renewed() if grant:
                    self._charged[grant.allocation_id] = replace(grant, ends_ms=event.ends_ms)
                case ev.Resized() if grant:
                    self._post(grant, entry.at_ms, -1)
                    self._post(replace(grant, demand=event.demand), entry.at_ms, 1)

    def _track_sharing(self, event: ev.Event, at_ms: int) -> None:
        """Record provider amounts, and charge anew the replacements whose sharing an event changes."""
        if not isinstance(event, (*_CHANGES, ev.RulesSwitched)):
            return
        replacements = [self._charged[each] for each in self._replacement_ids]
        if not isinstance(event, ev.RulesSwitched):
            replacements = [each for each in replacements if each.replaces == event.allocation_id]
        for grant in replacements:
            self._post(grant, at_ms, -1)
        if isinstance(event, ev.RulesSwitched):
            self._rules_version = event.version
        elif isinstance(event, ev.Ended):
            self._provider_parts.pop(event.allocation_id, None)
        else:
            parts = zip(event.demand, event.suppliers, strict=True)
            self._provider_parts[event.allocation_id] = {
                (part, supplier) for part, supplier in parts if supplier != event.node_id
            }
        for grant in replacements:
            self._post(grant, at_ms, 1)

    def _charged_demand(self, grant: ev.Granted) -> list[tuple[str, int]]:
        shared = self._provider_parts.get(grant.replaces)
        if not shared or self._rules_version < RULES_4:
            return list(grant.demand)
        parts = zip(grant.demand, grant.suppliers, strict=True)
        return [part for part, supplier in parts if (part, supplier) not in shared]

    def _payer(self, grant: ev.Granted) -> str:
        has_live_original = grant.replaces in self._provider_parts
        return "" if has_live_original and self._rules_version >= RULES_13 else grant.agent_type

    def _stop_overdue(self, at_ms: int) -> None:
        """Work whose end passed without a leader is charged only until that end."""
        for grant in [each for each in self._charged.values() if 0 < each.ends_ms < at_ms]:
            self._post(grant, grant.ends_ms, -1)

    def _skip(self, from_ms: int, until_ms: int) -> None:
        """Nobody is charged for a step of cluster time."""
        self._stop_overdue(from_ms)
        self._compare(from_ms)
        held = list(self._charged.values())
        for grant in held:
            self._post(grant, from_ms, -1)
        self._compare(until_ms)
        for grant in held:
            if not 0 < grant.ends_ms < until_ms:
                self._post(grant, until_ms, 1)

    def finish(self) -> None:
        self._compare(_END)

    def _post(self, grant: ev.Granted, at_ms: int, sign: int) -> None:
        if sign > 0:
            self._charged[grant.allocation_id] = grant
            if grant.replaces:
                self._replacement_ids.add(grant.allocation_id)
        else:
            del self._charged[grant.allocation_id]
            self._replacement_ids.discard(grant.allocation_id)
        for kind, amount in self._charged_demand(grant):
            key = f"{self._payer(grant)}/{kind}"
            self._levels[key] += sign * amount
            self._moments[key] += sign * amount * at_ms

    def _compare(self, through_ms: int) -> None:
        while self._answers and self._answers[0][0] <= through_ms:
            until_ms, replica, totals_json = self._answers.popleft()
            seen, expected = Counter(json.loads(totals_json)), self._grants.copy()
            for key, level in self._levels.items():
                expected[key] = level * until_ms - self._moments[key]
            if wrong := sorted(key for key in {*seen, *expected} if seen[key] != expected[key]):
                key = wrong[0]
                message = f"{key} until {until_ms} is {seen[key]}, not {expected[key]}"
                self.report("rollups", 0, message, replica)


class Capacity(Check):
    """No grant or growth overcommits a node, device, provider or quota."""

    _FOLLOWED: Final = (ev.NodeRegistered, ev.NodeRemoved, ev.QuotaSet, ev.QuotaDeleted)

    def __init__(self) -> None:
        super().__init__()
        self._ledger = Ledger("")
        self._live: dict[int, ev.Granted] = {}

    def observe(self, entry: Entry) -> None:
        for event in entry.events:
            if isinstance(event, ev.Resized):
                parts = {name: getattr(event, name) for name in ("demand", "suppliers", "devices")}
                grant = replace(self._live[event.allocation_id], **parts)
                self._apply(entry, ev.Ended(event.allocation_id, "", "", "", ""))
                self._apply(entry, grant)
            elif isinstance(event, (ev.Granted, ev.Ended, *self._FOLLOWED)):
                self._apply(entry, event)

    def finish(self) -> None:
        self.violations = [Violation(**asdict(each)) for each in self._ledger.violations]

    def _apply(self, entry: Entry, event: ev.Event) -> None:
        # Grants and ends are most of the log, so they skip the round trip through JSON.
        if isinstance(event, ev.Granted):
            self._live[event.allocation_id] = event
            detail = {
                "allocation_id": event.allocation_id,
                "agent_type": event.agent_type,
                "node_id": event.node_id,
                "demand": dict(event.demand),
                "suppliers": list(event.suppliers),
                "devices": dict(event.devices),
            }
        elif isinstance(event, ev.Ended):
            self._live.pop(event.allocation_id, None)
            detail = {"allocation_id": event.allocation_id}
        else:
            detail = json.loads(detail_json(event))
        self._ledger.apply(ParsedEvent(entry.index, 0, type(event).__name__, detail))


class Pools(Check):
    """The simulator's isolation and guarantee oracles. In addition, an open reservation refuses no draw."""

    def __init__(self, history: History) -> None:
        super().__init__()
        self._isolation = IsolationOracle(Counter())
        self._guarantees = GuaranteeOracle(Counter())
        self._refusals = deque(history.query("SELECT * FROM refused_draws ORDER BY log_index"))
        self._opened_at: dict[int, int] = {}

    def observe(self, entry: Entry) -> None:
        isolation, guarantees = self._isolation, self._guarantees
        for event in entry.events:
            if isinstance(event, ev.ReservationOpened):
                self._opened_at[event.reservation_id] = entry.index
            self._consult(entry, isolation.observe, event, guarantees)
            self._consult(entry, guarantees.observe, event, entry.at_ms)
        self._consult(entry, isolation.check_bookings, guarantees.bookings.values())
        self._consult(entry, guarantees.check, entry.at_ms)
        while self._refusals and self._refusals[0][0] <= entry.index:
            index, floor, reservation_id, code = self._refusals.popleft()
            was_open = self._opened_at.get(reservation_id, _END) <= floor
            if was_open and reservation_id in guarantees.bookings:
                self.report(
                    "guarantee", index, f"open reservation {reservation_id} refused: {code}"
                )

    def _consult(self, entry: Entry, oracle, *arguments: object) -> None:
        try:
            oracle(*arguments)
        except OracleViolation as error:
            self.report(error.oracle, entry.index, error.detail)


class Watch(Check):
    """A watch delivers exactly the matching events, in order, and none behind the progress that it reported."""

    def __init__(self, history: History, name: str) -> None:
        super().__init__()
        self._name, self._filter = name, WATCHES[name]
        self._types = set(self._filter.types)
        self._progress = 0
        self._rows = history.query(
            "SELECT log_index, sequence, type, subject FROM deliveries WHERE watch = ? ORDER BY rowid",
            name,
        )

    def observe(self, entry: Entry) -> None:
        for sequence, event in enumerate(entry.events):
            if self.violations or not self._matches(event):
                continue
            attributes = event_attributes(event)
            expected = (entry.index, sequence, attributes.type, attributes.subject)
            delivered = self._next_event()
            if delivered is None and entry.index > self._progress:
                return  # The watch was closed before this entry.
            if delivered != expected:
                self._fail(entry.index, f"expected {expected}, got {delivered}")
            elif entry.index <= self._progress:
                self._fail(entry.index, f"{expected} came after progress to {self._progress}")

    def finish(self) -> None:
        if not self.violations and (extra := self._next_event()):
            self._fail(extra[0], f"{extra} is not in the log")

    def _matches(self, event: ev.Event) -> bool:
        if self._types and type(event).__name__ not in self._types:
            return False
        if self._name == TENANT:
            return event.agent_type.startswith(TENANT)
        return self._filter.agent_id in ("", getattr(event, "agent_id", ""))

    def _next_event(self) -> tuple[int, int, str, int] | None:
        for row in self._rows:
            if row[1] != PROGRESS:
                return row
            self._progress = max(self._progress, row[0])
        return None

    def _fail(self, index: int, problem: str) -> None:
        self.report("watch", index, f"watch {self._name}: {problem}")
