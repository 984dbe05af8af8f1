"""Decide which sleeping rate-limit waiters to wake, and which have gone. No I/O and no clock.

The line itself is replicated. This only tracks who is listening, so a new leader starts afresh.

The leader proposes `DropClaims` for sleepers that have not listened for 2 s, or 5 s after a failover. Those
far from the front get 15 s more, and a client waits 5 s for a late reply, so that an overload causes no
further token requests. For each sleeper that ignored a wake-up, the leader also ends the 64 oldest long polls, so a
frozen host's waiters are found in a few rounds. A dropped holder keeps its tag for 10 s. A token request scans the
earmarks of waiters that poll, so their number is capped, and a log entry takes at most 32 token requests and
12 `Acquire` attempts of each priority.
"""

from itertools import chain, islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.encoding.results import filter_by_type
from raftalloc.core.model.events import LeaderTook
from raftalloc.core.model.throttling import throttle_events as events
from raftalloc.core.model.throttling.throttle import OPEN, WHOLE_PROVIDER, DropClaims
from raftalloc.core.state.throttle.sleepers import group_of
from raftalloc.core.throttle.budgets import awaited_holds
from raftalloc.core.throttle.circuits import quota_chain
from raftalloc.core.throttle.sleepers import in_turn, sleep_ms

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.model.throttling.throttle import Circuit
    from raftalloc.core.state.root import State
    from raftalloc.core.state.throttle.limits import Provider
    from raftalloc.core.state.throttle.sleepers import Group

ABSENT_MS: Final = 2_000
"""How long a sleeper keeps its place while it neither listens nor requests tokens."""
FAILOVER_MS: Final = 5_000
"""The same under a new leader, to which every sleeper must connect."""
BACK_OF_LINE_MS: Final = 15_000
"""Extra time for a sleeper that holds up no one yet. Dropping slow ones would add to an overload."""
FRONT_LISTENERS: Final = 16
CHECK_MS: Final = 250
"""The time between checks for absent sleepers, and for turns that came early for an indirect reason."""
CHECK_MS_PER_GROUP: Final = 10
WOKEN_MAX: Final = 64
"""Sleepers of one group that may be on their way to request tokens, so that a raised limit starts no stampede."""
ROLL_CALL: Final = 64
"""Listeners that must show up again for each that ignored a wake-up, since hosts freeze whole."""
DROPS_MAX: Final = 256
"""Holders per command."""
_HOLD_EVENTS: Final = (events.RateDrawn, events.HoldExpired, events.ClaimDropped)
_STOP_EVENTS: Final = (events.BreakerChanged, events.ProviderBlocked)
_OTHER_EVENTS: Final = (
    events.RateLimitSet,
    events.RateLimitDeleted,
    events.ProviderResumed,
    LeaderTook,
)
TURN_EVENTS: Final = (*_HOLD_EVENTS, *_STOP_EVENTS, *_OTHER_EVENTS)
"""The events that may concern a sleeper."""

Sleeper = tuple[str, str]
"""A provider's name and a holder."""


class _Absence(NamedTuple):
    until_ms: int
    called_ms: int = 0


class _Listener(NamedTuple):
    notify: Callable[[bool], None]
    since_ms: int


class _Forecast(NamedTuple):
    """When to look at a group again, unless `inputs` change."""

    at_ms: int
    inputs: object


class Turns:
    """Call `wake_due` at the time that it returns, and after `listen` or a relevant entry."""

    def __init__(self) -> None:
        self._listeners: dict[Sleeper, _Listener] = {}
        self._absent: dict[Sleeper, _Absence] = {}
        self._forecasts: dict[tuple[str, Group], _Forecast] = {}
        self._stopped: list[tuple[str, Circuit]] = []
        self._drop_at_ms = 0

    def listen(self, sleeper: Sleeper, notify: Callable[[bool], None], now_ms: int) -> None:
        """Call `notify` once: with True when the holder should request tokens, or False to listen again."""
        if superseded := self._listeners.pop(sleeper, None):
            superseded.notify(False)
        self._listeners[sleeper] = _Listener(notify, now_ms)
        self._absent.pop(sleeper, None)

    def leave(self, sleeper: Sleeper, notify: Callable[[bool], None], now_ms: int) -> None:
        if sleeper in self._listeners and self._listeners[sleeper].notify is notify:
            del self._listeners[sleeper]
            self.expect(sleeper, now_ms + ABSENT_MS)

    def expect(self, sleeper: Sleeper, until_ms: int) -> None:
        """Keep the place of a sleeper that is not listening until then."""
        if sleeper not in self._listeners:
            self._absent[sleeper] = _Absence(until_ms)

    def on_events(self, state: State, records: Iterable[EventRecord], now_ms: int) -> bool:
        """Take note of an applied entry, and return whether it may concern a sleeper."""
        is_relevant = False
        for event in filter_by_type(records, *TURN_EVENTS):
            is_relevant = True
            if isinstance(event, _HOLD_EVENTS):
                sleeper = event.name, event.holder
                if isinstance(event, events.RateDrawn) and event.sleeps_for:
                    self.expect(sleeper, now_ms + ABSENT_MS)
                else:
                    self._notify(sleeper, True, now_ms)
                    self._absent.pop(sleeper, None)
            elif isinstance(event, LeaderTook):
                self._expect_all(state, now_ms + FAILOVER_MS)
            elif isinstance(event, _STOP_EVENTS) and self._listeners:
                circuit = events.circuit_of(event)
                is_stop = isinstance(event, events.ProviderBlocked) or event.state == OPEN
                if is_stop and circuit != WHOLE_PROVIDER:
                    self._stopped.append((event.name, circuit))
        return is_relevant and not self.is_idle

    @property
    def is_idle(self) -> bool:
        return not (self._listeners or self._absent)

    def wake_due(self, state: State, now_ms: int) -> int:
        """Wake the sleepers whose turn has come, and return when to do so next."""
        while self._stopped:
            self._wake_stopped(state, *self._stopped.pop(), now_ms)
        earlier = self._forecasts
        self._forecasts = {}
        check_ms = max(CHECK_MS, len(earlier) * CHECK_MS_PER_GROUP)
        for name, provider in state.throttle.providers.items():
            for group, places in work.counted(provider.sleepers.groups.items(), 2):
                listening = self._listening(name, in_turn(state, provider, group, now_ms))
                first = next(listening, None)
                held = awaited_holds(state, provider.holders[first]) if first else 0
                limit = provider.limits.get(group[0]), provider.spec(group[0])
                inputs = first, places[0], limit, provider.health, held
                forecast = earlier.get((name, group))
                if forecast is None or forecast.at_ms <= now_ms or forecast.inputs != inputs:
                    front = chain([first], listening) if first else ()
                    wait_ms = self._wake_front(state, provider, front, now_ms)
                    forecast = _Forecast(now_ms + min(wait_ms, check_ms), inputs)
                self._forecasts[name, group] = forecast
        return min([now_ms + CHECK_MS, *(each.at_ms for each in self._forecasts.values())])

    def collect_drops(self, state: State, now_ms: int) -> list[DropClaims]:
        """Return the commands that remove absent sleepers. They recur until they are applied."""
        if now_ms < self._drop_at_ms:
            return []
        self._drop_at_ms = now_ms + CHECK_MS
        gone: dict[str, list[str]] = {}
        fronts: dict[tuple[str, Group], set[str]] = {}
        ignored = []
        for (name, holder), (until_ms, called_ms) in work.counted(list(self._absent.items()), 3):
            sleepers = state.throttle.provider(name).sleepers
            if (record := sleepers.records.get(holder)) is None:
                del self._absent[name, holder]
            elif until_ms <= now_ms:
                if called_ms:
                    ignored.append(called_ms)
                    self.expect((name, holder), until_ms)
                if (key := (name, group_of(record))) not in fronts:
                    fronts[key] = self._front(state, *key, now_ms)
                if holder in fronts[key] or until_ms + BACK_OF_LINE_MS <= now_ms:
                    gone.setdefault(name, []).append(holder)
        if ignored:
            self._call_roll(len(ignored) * ROLL_CALL, max(ignored), now_ms)
        return [
            DropClaims(name, tuple(holders[start : start + DROPS_MAX]))
            for name, holders in gone.items()
            for start in range(0, len(holders), DROPS_MAX)
        ]

    def dismiss(self) -> None:
        """Release every listener and forget the rest, because leadership has ended."""
        while self._listeners:
            self._listeners.popitem()[1].notify(False)
        self._absent.clear()

    def _front(self, state: State, name: str, group: Group, now_ms: int) -> set[str]:
        """Return the sleepers that have at most `FRONT_LISTENERS` listeners ahead of them."""
        front = set()
        listeners = 0
        for holder in in_turn(state, state.throttle.provider(name), group, now_ms, front=None):
            work.spend(1)
            front.add(holder)
            listeners += (name, holder) in self._listeners
            if listeners > FRONT_LISTENERS:
                break
        return front

    def _call_roll(self, count: int, before_ms: int, now_ms: int) -> None:
        """End the oldest long polls, among those that began before an ignored wake-up."""
        older = takewhile(lambda each: self._listeners[each].since_ms <= before_ms, self._listeners)
        for sleeper in work.counted(list(islice(older, count)), 3):
            self._notify(sleeper, False, now_ms)

    def _expect_all(self, state: State, until_ms: int) -> None:
        self._drop_at_ms = 0
        for name, provider in state.throttle.providers.items():
            for holder in work.counted(provider.sleepers.records, 1):
                self.expect((name, holder), until_ms)

    def _listening(self, name: str, holders: Iterator[str]) -> Iterator[str]:
        return (
            holder for holder in islice(holders, WOKEN_MAX) if (name, holder) in self._listeners
        )

    def _wake_front(
        self, state: State, provider: Provider, listening: Iterable[str], now_ms: int
    ) -> int:
        """Wake a group up to the first listener that must wait, and return that wait."""
        for holder in listening:
            work.spend(100)
            if wait_ms := sleep_ms(state, provider.holders[holder], now_ms):
                return wait_ms
            self._notify((provider.name, holder), True, now_ms)
        return CHECK_MS

    def _wake_stopped(self, state: State, name: str, circuit: Circuit, now_ms: int) -> None:
        """Let the callers of a stopped circuit fail now, wherever they are in the line."""
        for record in work.counted(state.throttle.provider(name).sleepers.records.values(), 3):
            if (
                circuit.agent in ("", record.agent, record.holder, record.principal)
                and circuit.model in ("", record.model)
                and circuit.quota in ("", *quota_chain(state, record.agent_type))
            ):
                self._notify((name, record.holder), True, now_ms)

    def _notify(self, sleeper: Sleeper, is_turn: bool, now_ms: int) -> None:
        if listener := self._listeners.pop(sleeper, None):
            self._absent[sleeper] = _Absence(now_ms + ABSENT_MS, now_ms)
            listener.notify(is_turn)
