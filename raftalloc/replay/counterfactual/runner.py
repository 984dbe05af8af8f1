"""Compare a recorded log (the baseline) with a counterfactual run under other settings.

Both runs start from the same state and use the same metrics. The baseline folds the recorded
events. The counterfactual decides the same entries at the same indices and times, and its hash
chain is identical until the first difference. After that:

- Requests keep their arrival time, sender and constraints, apart from the overrides.
- Releases, renewals and other follow-ups keep their delay after the grant (see `matching`).
- Request and reservation ids are translated to those that this run assigned.
- The run generates its own ticks, so timers fire when due.
- Node, quota and leadership changes, including node losses, happen as recorded.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import (
    LEAVE,
    ORDER_NAMES,
    POLICY_NAMES,
    Allocate,
    ApplyQuotas,
    Asked,
    Cancel,
    CancelReservation,
    Command,
    Entry,
    OpenSession,
    Origin,
    Reserve,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import Granted, Queued
from raftalloc.core.model.quota_spec import ANY_VERSION
from raftalloc.core.model.rejections import UNKNOWN_QUOTA
from raftalloc.core.query import views
from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected
from raftalloc.replay.counterfactual.matching import Again, Following, is_skipped
from raftalloc.replay.counterfactual.metrics import Account
from raftalloc.replay.counterfactual.quota_trial import QuotaFigures, Trial

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.model.events import Happened
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State
    from raftalloc.replay.counterfactual.source import History

PROPOSER: Final = "evaluation"
ASSUMPTIONS: Final = (
    "requests arrive at their recorded times, regardless of other outcomes",
    "releases and renewals follow each grant after their recorded delays",
    "a request never granted in the log runs for its duration, or until the log ends",
    "node, quota and leader changes happen as recorded",
)


@dataclass(frozen=True, slots=True)
class Change:
    """The settings that differ in the counterfactual run.

    Attributes:
        policy: Placement policy for all requests; 0 keeps the recorded ones.
        queue: Queue settings. Fields left at their defaults keep the recorded values.
        trial: A quota adjustment rule to backtest.
    """

    policy: int = 0
    queue: SetQueue = field(default_factory=SetQueue)
    trial: Trial | None = None

    def wanted(self) -> dict[str, int]:
        """Return the overridden queue settings by name."""
        names = (item.name for item in fields(self.queue) if item.name != "initial")
        given = {name: getattr(self.queue, name) for name in names}
        return {name: value for name, value in given.items() if value != LEAVE}


class LivedRun:
    """Folds the recorded events. Call `add_block` for each block, then `finish`."""

    def __init__(self, state: State, chain: bytes, quota: str = "") -> None:
        """Take ownership of `state`. `quota` names a quota to report on separately."""
        self.state = state
        self.chain = chain
        self.account = Account(state)
        self.quota = QuotaFigures(quota)

    def take(self, block: entries.Block, happened: Sequence[Happened]) -> None:
        """Fold one block. Raise DataDirectoryError if the hash chain is broken."""
        self.chain = entries.next_chain(self.chain, block.index, block.entry, block.events)
        if self.chain != block.chain:
            raise DataDirectoryError(f"the log is corrupt or incomplete at index {block.index}")
        machine.fold(self.state, happened, index=block.index, at_ms=block.at_ms)
        if not is_skipped(happened):
            self.account.add(entries.decode_entry(block.entry), happened)
            self.quota.add(self.state, happened)

    def finish(self, at_ms: int) -> None:
        """Close the metrics at the log's end time."""
        self.account.finish(at_ms)
        self.quota.finish(at_ms)


class OtherRun:
    """Decides the recorded commands again. Call `add_block` for each block, then `finish`."""

    def __init__(self, state: State, chain: bytes, change: Change, following: Following) -> None:
        """Take ownership of `state`."""
        self.state = state
        self.chain = chain
        self.diverged_at = 0
        """Index of the first entry whose commands or events differ from the baseline, or 0."""
        self.account = Account(state)
        self._change = change
        self._following = following
        self._same_below = state.next_id
        self._ids: dict[int, int] = {}
        self._origins: dict[int, int] = {}
        self._moved: dict[int, None] = {}
        self._again = Again()
        self._later: list[tuple[int, int, int, Asked]] = []
        self._later_count = 0
        self.quota = QuotaFigures(change.trial.quota if change.trial else "")

    def take(self, block: entries.Block, happened: Sequence[Happened]) -> None:
        """Decide one baseline entry again, given the events that it originally produced."""
        if is_skipped(happened):
            if not self.diverged_at:
                machine.fold(self.state, happened, index=block.index, at_ms=block.at_ms)
                self.chain = block.chain
            return
        self._again.lived(happened)
        entry = entries.decode_entry(block.entry)
        if self._set_up(block.index, entry):
            self._diverge(block.index)
        if self.diverged_at:
            self._until(entry.at_ms)
            rows = [
                (row, self._translated(block.index, row, one))
                for row, one in enumerate(entry.asked)
            ]
            kept = [(row, one) for row, one in rows if one is not None]
        else:
            kept = [(row, self._changed(one)) for row, one in enumerate(entry.asked)]
        if self.diverged_at and not kept:
            return
        index = max(block.index, self.state.index + 1)
        self._same_below = self._same_below if self.diverged_at else self.state.next_id
        decided = Entry(entry.at_ms, entry.proposer, tuple(one for _, one in kept))
        applied, data, events = self._apply(decided, index)
        if not self.diverged_at:
            self.chain = entries.next_chain(self.chain, index, data, events)
            if data != block.entry or events != block.events:
                self._diverge(block.index)
        self._learn(kept, applied, happened)

    def finish(self, at_ms: int) -> None:
        """Run up to the log's end time and close the metrics."""
        if self.diverged_at:
            self._until(at_ms + 1)
        self.account.finish(at_ms)
        self.quota.finish(at_ms)

    # Applying entries

    def _apply(self, entry: Entry, index: int) -> tuple[machine.Applied, bytes, bytes]:
        """Apply an entry through the codec, as a replica does, and update the metrics."""
        data = entries.encode_entry(entry)
        applied = machine.apply(self.state, entries.decode_entry(data), index)
        self.account.add(entry, applied.happened)
        self.quota.add(self.state, applied.happened)
        if self.diverged_at:
            self._schedule(applied.happened, entry.at_ms)
        return applied, data, entries.encode_events(applied.happened)

    def _until(self, at_ms: int) -> None:
        """Apply the rescheduled follow-ups and ticks that are due before `at_ms`."""
        while True:
            due_ms = machine.next_due_ms(self.state) or at_ms
            if self._later and self._later[0][0] <= min(due_ms, at_ms - 1):
                later_ms, _, allocation_id, asked = heapq.heappop(self._later)
                command = self._of_here(asked.command, allocation_id)
                if command is None:
                    continue  # The allocation has already ended.
                self._alone(max(later_ms, self.state.now_ms), Asked(command, _plain(asked.origin)))
            elif due_ms < at_ms:
                self._alone(max(due_ms, self.state.now_ms), Asked(Tick()))
            else:
                return

    def _alone(self, at_ms: int, asked: Asked) -> None:
        self._apply(Entry(at_ms, PROPOSER, (asked,)), self.state.index + 1)

    def _set_up(self, index: int, entry: Entry) -> bool:
        """Apply missing queue and quota overrides ahead of requests; return whether any were."""
        if not any(isinstance(asked.command, Allocate) for asked in entry.asked):
            return False
        settings, wanted = self.state.queue.settings, self._change.wanted()
        is_served = all(getattr(settings, name) == value for name, value in wanted.items())
        rule = self._change.trial.missing(self.state) if self._change.trial else None
        commands = (*(() if is_served else (self._change.queue,)), *((rule,) if rule else ()))
        if not commands:
            return False
        at_ms = max(self.state.now_ms, entry.at_ms)
        own = Entry(at_ms, PROPOSER, tuple(map(Asked, commands)))
        self._apply(own, max(self.state.index + 1, index))
        return True

    def _diverge(self, index: int) -> None:
        self.diverged_at = self.diverged_at or index

    # Translating baseline commands

    def _changed(self, asked: Asked) -> Asked:
        """Rewrite a command to respect the overrides."""
        command = asked.command
        if isinstance(command, Allocate) and self._change.policy:
            # Explicit scorers would take precedence over the policy.
            terms = replace(command.terms, scorers=())
            policy = self._change.policy
            return Asked(replace(command, policy=policy, terms=terms), asked.origin)
        if isinstance(command, SetQueue):
            other = {
                name: LEAVE
                for name, value in self._change.wanted().items()
                if getattr(command, name) not in (value, LEAVE)
            }
            # int fields only
            return Asked(replace(command, **other), asked.origin)  # type: ignore[arg-type]
        if isinstance(command, ApplyQuotas) and self._change.trial:
            return Asked(self._change.trial.changed(command), asked.origin)
        return asked

    def _translated(self, index: int, row: int, asked: Asked) -> Asked | None:
        """Adapt a command to the diverged run; return None if it is unneeded or rescheduled."""
        asked = self._changed(asked)
        command: Command | None = asked.command
        if isinstance(command, Tick | OpenSession) or self._following.is_idle(index, row):
            return None
        allocation_id = getattr(command, "allocation_id", 0)
        if allocation_id:
            is_moved = allocation_id in self._moved
            command = None if is_moved else self._of_here(asked.command, allocation_id)
        elif isinstance(command, ApplyQuotas):
            command = as_now(command)
        elif isinstance(command, Cancel):
            command = replace(command, request_id=self._id(command.request_id))
        elif isinstance(command, CancelReservation) or (
            isinstance(command, Allocate) and command.reservation_id
        ):
            command = replace(command, reservation_id=self._id(command.reservation_id))
        return None if command is None else Asked(command, _plain(asked.origin))

    def _of_here(self, command: Command, allocation_id: int) -> Command | None:
        """Point a command at this run's matching allocation; return None if it is not live."""
        live = views.allocation(self.state, self._id(allocation_id))
        if live is None:
            return None
        fields: dict[str, int] = {"allocation_id": live.allocation_id}
        if hasattr(command, "token"):
            fields["token"] = live.token
        return replace(command, **fields)  # type: ignore[arg-type]  # the command has these fields

    def _id(self, number: int) -> int:
        """Translate a baseline id to this run's id, or 0 if it has no counterpart."""
        if number < self._same_below:
            return self._again.latest(number)
        victim = self._again.victim_of(number)
        if victim:
            return self._id(victim)
        base = self._following.base_of(number)
        here = self._ids.get(base)
        return 0 if here is None else self._again.latest(here + number - base)

    def _learn(
        self,
        kept: Sequence[tuple[int, Asked]],
        applied: machine.Applied,
        happened: Sequence[Happened],
    ) -> None:
        """Pair the ids that both runs assigned in an entry, then reschedule its follow-ups."""
        there = made_by(happened)
        for (row, asked), outcome in zip(kept, applied.outcomes, strict=True):
            if isinstance(asked.command, Allocate | Reserve) and row in there and _made(outcome):
                self._ids[there[row]] = outcome.subject
                self._origins[outcome.subject] = there[row]
        if self.diverged_at:
            self._schedule(applied.happened, self.state.now_ms)

    def _schedule(self, happened: Sequence[Happened], at_ms: int) -> None:
        """Reschedule the follow-ups of grants made at a different time than in the baseline."""
        for item in happened:
            event = item.event
            if type(event) is Queued and event.again_of:
                self._waits_again(event)
            if type(event) is not Granted:
                continue
            started_again = self._again.started(event)
            if started_again:
                self._follow(started_again, at_ms)
                continue
            base = self._origins.get(event.request_id)
            if event.request_id < self._same_below:
                base = event.request_id
            if base is None:
                continue  # Not mapped yet, or never granted in the baseline.
            number = base + event.allocation_id - event.request_id
            self._again.is_here(event.allocation_id, number)
            granted_ms = self._following.granted_ms(number)
            if granted_ms and granted_ms != at_ms and number not in self._moved:
                self._moved[number] = None
                self._follow(number, at_ms)

    def _follow(self, number: int, at_ms: int) -> None:
        """Schedule an allocation's follow-ups at their recorded delays after `at_ms`."""
        granted_ms = self._following.granted_ms(number)
        for followed_ms, asked in self._following.of(number):
            self._later_count += 1
            when = at_ms + followed_ms - granted_ms
            heapq.heappush(self._later, (when, self._later_count, number, asked))

    def _waits_again(self, event: Queued) -> None:
        """Drop a victim's scheduled follow-ups. They are scheduled again when it restarts."""
        number = self._again.waits(event, self._same_below)
        if number:
            self._moved[number] = None
            self._later = [each for each in self._later if each[2] != number]
            heapq.heapify(self._later)


def as_now(command: ApplyQuotas) -> ApplyQuotas:
    """Remove version preconditions: versions are log indices, which differ between runs."""
    nodes = tuple(replace(node, version=ANY_VERSION) for node in command.nodes)
    deleted = tuple((name, ANY_VERSION) for name, _ in command.deleted)
    return replace(command, nodes=nodes, deleted=deleted)


def made_by(happened: Sequence[Happened]) -> dict[int, int]:
    """Map each command's index to the id of the request or reservation that it created."""
    found: dict[int, int] = {}
    for item in happened:
        if item.cause >= 0 and item.cause not in found:
            event = item.event
            number = getattr(event, "request_id", 0) or getattr(event, "reservation_id", 0)
            if number and type(event).__name__ in ("Granted", "Queued", "ReservationMade"):
                found[item.cause] = number
    return found


def _made(outcome: Outcome) -> bool:
    return outcome.rejection is None or bool(outcome.subject)


def _plain(origin: Origin) -> Origin:
    """Keep only the principal. Baseline retries have already been filtered out."""
    return Origin(origin.principal)


async def evaluate(
    history: History,
    change: Change,
    *,
    index: int = 0,
    time_ms: int = 0,
    progress: Callable[[int, int], None] = lambda _index, _at_ms: None,
) -> dict[str, object]:
    """Run the baseline and the counterfactual, and return their statistics as JSON values.

    Both start at `index` or `time_ms`, by default at the oldest available state. The log is read
    twice; the second pass calls `progress` with each block's index and time.

    Raises:
        Compacted: The starting point is no longer stored.
        InvalidRequest: No entries follow the starting point.
        Rejected: The trial's quota never exists in the log.
    """
    start = await history.start(index, time_ms)
    first_index, first_ms = start.state.index, start.state.now_ms
    following, last = Following(), 0
    async for block in history.blocks(first_index):
        following.take(block)
        last = block.index
    if not last:
        raise InvalidRequest(
            "since", "the log has no later entries", "use an earlier index or time"
        )
    other = OtherRun(_copy(start.state), start.chain, change, following)
    quota = change.trial.quota if change.trial else ""
    lived = LivedRun(start.state, start.chain, quota)
    async for block in history.blocks(first_index):
        if block.index > last:
            break
        happened = entries.decode_events(block.events)
        lived.take(block, happened)
        other.take(block, happened)
        first_ms = first_ms or block.at_ms
        progress(block.index, block.at_ms)
    end_ms = lived.state.now_ms
    if quota and not lived.quota.seen:
        message = f"quota {quota} does not exist in this log"
        raise Rejected(UNKNOWN_QUOTA, message, field="quota", remedy="create the quota first")
    lived.finish(end_ms)
    other.finish(end_ms)
    runs: dict[str, LivedRun | OtherRun] = {"lived": lived, "other": other}
    figures: dict[str, object] = {
        name: run.account.figures(run.state) for name, run in runs.items()
    }
    if quota:
        figures["quota"] = {name: run.quota.figures(run.state) for name, run in runs.items()}
    return {
        "policy": POLICY_NAMES.get(change.policy, "as asked"),
        "queue_policy": ORDER_NAMES.get(change.queue.order, "as set"),
        "queue_settings": change.wanted(),
        "from_index": first_index + 1,
        "to_index": last,
        "from_ms": first_ms,
        "to_ms": end_ms,
        "arrivals": following.arrivals,
        "diverged_at": other.diverged_at,
        "same": not other.diverged_at and other.chain == lived.chain,
        "chain": lived.chain.hex(),
        **figures,
        "assumptions": list(ASSUMPTIONS),
    }


def _copy(state: State) -> State:
    return entries.decode_state(entries.encode_state(state))
