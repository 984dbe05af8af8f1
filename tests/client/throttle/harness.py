"""Run real limiters against the real core, on a virtual clock and network."""

import heapq
import itertools
import math

from raftalloc import CallOutcome, Priority, RateLimit, Unavailable
from raftalloc.api.v1.throttle_pb2 import ThrottleCaller
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.client.throttle.bill import of_cost
from raftalloc.client.throttle.state import TOKEN_REQUEST_TIMEOUT_S, LimiterState
from raftalloc.client.throttle.waiters import Source, Waiter
from raftalloc.core import machine
from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.model.commands import CommandEnvelope, Entry, SwitchRules, TakeLead, Tick
from raftalloc.core.query.throttle import limit_statuses
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.core.throttle.retries import repeat_token_request
from raftalloc.server.convert.throttle_requests import parse_draw, parse_set_limit
from raftalloc.server.convert.throttle_responses import draw_response, status_to_proto
from raftalloc.server.status import rejection_to_error
from raftalloc.service.leader.turns import ABSENT_MS, Turns

NAME = "provider"
START_MS = 1_800_000_000_000


class Cluster:
    """One limit and its clients. While `frozen`, only the clients' clocks advance."""

    def __init__(self, *, frozen=False, rules=RULES_VERSION, **limit):
        self.now = self.cluster_time = 0.0
        self.frozen = frozen
        self.has_quorum = True
        self.state = State.genesis()
        self.clients = []
        self._index = 0
        self._timers = []
        self._order = itertools.count()
        self.turns, self._turns_at = Turns(), math.inf
        self.apply(SwitchRules(rules))
        self.set_limit(**limit)

    def set_limit(self, **limit):
        assert not self.apply(
            parse_set_limit(build_set_rate_limit_request(NAME, **limit))
        ).rejection

    def client(self, priority=Priority.MEDIUM, **caller):
        self.clients.append(Client(self, f"agent_{len(self.clients)}", priority, **caller))
        return self.clients[-1]

    def after(self, delay, action):
        self.at(self.now + delay, action)

    def at(self, time, action):
        heapq.heappush(self._timers, (max(time, self.now), next(self._order), action))

    def run(self, seconds):
        end = self.now + seconds
        self.at(end, lambda: None)
        while self._timers and self._timers[0][0] <= end:
            self.step()

    def step(self):
        time, _, action = heapq.heappop(self._timers)
        self.cluster_time += 0 if self.frozen else time - self.now
        self.now = time
        action()

    def fail_over(self, seconds):
        """Lose the quorum for a while, then continue from a snapshot under a new leader."""
        self.has_quorum = False
        self.run(seconds)
        self.state = decode_state(encode_state(self.state))
        self.turns.dismiss()
        self._append(TakeLead("r1", round(seconds * 1000)), self._now_ms())
        self.has_quorum = True

    def apply(self, command):
        self._fire_timers()
        return self._append(command, self._now_ms())

    def _fire_timers(self):
        while 0 < (due := machine.next_due_ms(self.state)) < self._now_ms():
            self._append(Tick(), max(due, self.state.now_ms))

    def listen(self, holder, notify):
        if holder in self.state.throttle.provider(NAME).sleepers.records:
            self.turns.listen((NAME, holder), notify, self._now_ms())
            self._schedule_turns(0)
        else:
            notify(True)

    def leave(self, holder, notify):
        self.turns.leave((NAME, holder), notify, self._now_ms())

    def _schedule_turns(self, delay):
        if self.now + delay < self._turns_at:
            self._turns_at = self.now + delay
            self.after(delay, self._run_turns)

    def _run_turns(self):
        if self.now < self._turns_at:
            return
        self._turns_at = math.inf
        if not self.has_quorum:
            self.turns.dismiss()
        elif not self.turns.is_idle:
            self._fire_timers()
            now_ms = self._now_ms()
            self._schedule_turns((self.turns.wake_due(self.state, now_ms) - now_ms) / 1000)
            for command in self.turns.collect_drops(self.state, now_ms):
                self.apply(command)

    def draw(self, request):
        command = parse_draw(request)
        self._fire_timers()
        if repeated := repeat_token_request(self.state, command, "local", self._now_ms()):
            self.turns.expect((NAME, request.holder), self._now_ms() + ABSENT_MS)
            return draw_response(self.state, repeated, self._index)
        if rejection := self.apply(command).rejection:
            return rejection_to_error(rejection)
        record = self.state.throttle.provider(NAME).holders[request.holder]
        return draw_response(self.state, record, self._index)

    def limit(self):
        self.apply(Tick())
        return RateLimit.of(status_to_proto(limit_statuses(self.state, NAME, self._now_ms())[0]))

    def available(self):
        return [bucket.available for bucket in self.limit().buckets]

    def admitted(self, start=0, end=math.inf):
        return sum(client.admitted(start, end) for client in self.clients)

    def assert_bound(self, rate, burst, dimension=0):
        """Replay the admissions through an ideal bucket. The cluster's clock has 1 ms steps."""
        level, previous = burst, 0
        for time, cost in sorted(call for client in self.clients for call in client.calls):
            level = min(burst, level + (time - previous) * rate) - cost[dimension]
            previous = time
            assert level >= -rate / 1000, f"the bound is exceeded at {time}"

    def _now_ms(self):
        return START_MS + round(self.cluster_time * 1000)

    def _append(self, command, at_ms):
        self._index += 1
        entry = Entry(at_ms, "r1", (CommandEnvelope(command),))
        result = machine.apply(self.state, entry, self._index)
        if self.turns.on_events(self.state, result.events, self._now_ms()):
            self._schedule_turns(0)
        return result.outcomes[0]


class Client:
    """Drives one `LimiterState`. Each client's clock has a different origin."""

    def __init__(self, cluster, name, priority, **fields):
        caller = ThrottleCaller(**{"name": NAME, "agent_id": name, "priority": priority, **fields})
        self.state = LimiterState(caller, name, outage_timeout=10)
        self.cluster = cluster
        self.alive = self.connected = True
        self.reply_delay = 0.002
        self.loses_replies = False
        self.reminders = 0
        self.calls, self.request_times = [], []
        self._offset = 3600 * len(cluster.clients)
        self._poll_at = math.inf
        self._holder, self._listener = name, None

    @property
    def now(self):
        return self.cluster.now + self._offset

    def admitted(self, start=0, end=math.inf):
        return sum(start <= time < end for time, _ in self.calls)

    def start(self, requests=1, tokens=0, *, timeout=None, prepaid=False, then=lambda call: None):
        def notify():
            if passed(call):
                self.calls.append((self.cluster.now, call.cost))
            self.cluster.after(0, lambda: then(call))

        call = Waiter((requests, tokens, 0, 0), self.now, timeout, notify, is_prepaid=prepaid)
        call.result = self.state.admit(call.cost, self.now, prepaid)
        if call.result:
            notify()
        else:
            self.state.enqueue(call, self.now)
            self.wake()
        return call

    def acquire(self, *args, **kwargs):
        call = self.start(*args, **kwargs)
        while call.result is None:
            assert self.now - call.since < 100, "the call hangs"
            self.cluster.step()
        return call

    def settle(self, call, tokens=None, outcome=CallOutcome.SUCCESS, **feedback):
        actual = call.cost if tokens is None else (call.cost[0], tokens, 0, 0)
        billed = call.bill, of_cost(actual), False
        if self.state.settle(
            call.result, call.cost, actual, self.now, outcome, billed=billed, **feedback
        ):
            self.wake()

    def loop(self, tokens=0, duration=0.0):
        """Make one call after another, as fast as the limiter allows."""

        def finish(call):
            if passed(call):
                self.settle(call)
            self.loop(tokens, duration)

        def then(call):
            self.cluster.after(duration if passed(call) else 0.1, lambda: finish(call))

        if self.alive:
            self.start(tokens=tokens, then=then)

    def offer(self, rate):
        """Start calls at a fixed rate, whether or not earlier ones are still waiting."""
        self.start(then=self.settle)
        self.cluster.after(1 / rate, lambda: self.offer(rate))

    def crash(self):
        """Die and close the connection. Clearing `alive` alone is a freeze."""
        self.alive = False
        self._stop_listening()

    def _stop_listening(self):
        if self._listener:
            self.cluster.leave(self._holder, self._listener)
        self._listener = None

    def _listen(self):
        def receive(is_turn):
            if self.alive and self._listener is notify:
                self._listener = None
                if is_turn or not (self.connected and self.cluster.has_quorum):
                    self.state.on_wake(self.now, is_turn=is_turn)
                self.wake()

        def notify(is_turn):
            self.cluster.after(self.reply_delay, lambda: receive(is_turn))

        self._listener = notify
        self.cluster.listen(self._holder, notify)

    def wake(self):
        if not self.state.is_asleep:
            self._stop_listening()
        elif self.alive and not self._listener:
            self._listen()
        # The nanosecond absorbs the rounding of the offset.
        due = max(self.state.next_poll(self.now) - self._offset + 1e-9, self.cluster.now)
        if due < self._poll_at:
            self._poll_at = due
            self.cluster.at(due, self._poll)

    def _poll(self):
        if self.alive and self.cluster.now >= self._poll_at:
            self._poll_at = math.inf
            if (request := self.state.poll(self.now)) is not None:
                self.request_times.append(self.cluster.now)
                self._send(request)
            if self.state.place.take_reminder() and self.connected:
                self._remind()
            self.wake()

    def _remind(self):
        def ignore(_is_turn):
            pass

        self.reminders += 1
        self.cluster.listen(self._holder, ignore)
        self.cluster.leave(self._holder, ignore)

    def _send(self, request):
        reachable = self.connected and self.cluster.has_quorum
        result = self.cluster.draw(request) if reachable else None
        if result is None or self.loses_replies:
            self.cluster.after(
                TOKEN_REQUEST_TIMEOUT_S, lambda: self._receive(Unavailable("no reply"))
            )
        else:
            self.cluster.after(self.reply_delay, lambda: self._receive(result))

    def _receive(self, result):
        if self.alive:
            handle = (
                self.state.on_error if isinstance(result, Exception) else self.state.on_response
            )
            handle(result, self.now)
            self.wake()


def passed(call):
    return isinstance(call.result, Source)
