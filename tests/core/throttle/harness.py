"""Helpers for rate-limit tests, and minimal clients that request tokens."""

from itertools import count

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.invariants import check
from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.records import DONE, REJECTED
from raftalloc.core.model.throttling import throttle
from raftalloc.core.query.throttle import explain, limit_statuses
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.core.throttle.token_requests import throttled_by
from tests.core.support.harness import SECOND, Harness

NAME = "llm"


def cost(requests=0, **amounts):
    return tuple(sorted(pair for pair in {"requests": requests, **amounts}.items() if pair[1]))


def rate(amount, period_ms=SECOND, burst=0, dimension="requests"):
    return throttle.Rate(dimension, amount, period_ms, burst or amount)


def caller(agent="a", team="default", priority=MEDIUM, allocation=0, name=NAME):
    return throttle.Caller(name, agent, team, priority, allocation)


class ThrottleHarness(Harness):
    """Manages one rate limit. Runs are long, so `assert_replays` replaces the per-entry checks."""

    def __init__(self, *rates, rules=RULES_VERSION, **settings):
        super().__init__(rules=rules, now_ms=1_000_000, replicas=None)
        self.ids = map(str, count())
        if rates:
            self.set(*rates, **settings)

    def advance_to(self, at_ms):
        """Skip the final tick, because buckets must refill without log entries."""
        self.fire_timers(at_ms)
        self.now_ms = at_ms

    def restart(self):
        """Continue from a snapshot, as a new leader might."""
        self.state = entries.decode_state(entries.encode_state(self.state))
        assert check(self.state) == []

    def assert_replays(self):
        """Check that deciding the log again, and folding its events, both give this state."""
        decided, folded = State.genesis(), State.genesis()
        for index, (entry, events) in enumerate(self.history, 1):
            decoded = entries.decode_entry(entries.encode_entry(entry))
            data = entries.encode_events(machine.apply(decided, decoded, index).events)
            assert entries.decode_events(data) == events
            machine.fold(folded, events, index=index, at_ms=entry.at_ms)
        assert len({entries.encode_state(each) for each in (decided, folded, self.state)}) == 1
        assert check(decided) == []

    def set(self, *rates, scope="", **settings):
        return self.submit(
            throttle.SetRateLimit(NAME, scope, throttle.LimitSpec(rates, **settings))
        )

    def delete(self, scope=""):
        return self.submit(throttle.DeleteRateLimit(NAME, scope))

    def free(self, scope=""):
        limit = limit_statuses(self.state, NAME, self.now_ms, (scope,))[0].limit
        return [bucket.tokens - limit.held_in(bucket) for bucket in limit.buckets]

    def acquire(self, requests=1, tokens=0, *, who=None, permit="", **options):
        amounts = cost(requests, tokens=tokens)
        return self.submit(
            throttle.AcquirePermit(who or caller(), permit or next(self.ids), amounts, **options)
        )

    def admits(self, *amounts, **options):
        outcome = self.acquire(*amounts, **options)
        assert outcome.status != REJECTED, outcome
        return throttled_by(outcome) is None

    def exhaust(self, who=None):
        """Return the number of calls that are admitted now."""
        return next(n for n in range(1_000) if not self.admits(who=who))

    def why(self, tokens=0, who=None):
        amounts = cost(1, tokens=tokens)
        return explain(self.state, who or caller(), amounts, "local", self.now_ms).throttled


class Holder:
    def __init__(self, harness, who=None):
        self.harness, self.id = harness, next(harness.ids)
        self.caller = who or caller(f"agent{self.id}")
        self.sequence, self.used_total = 0, ()

    def command(self, used=(), **fields):
        self.sequence += 1
        self.used_total = throttle.add_costs(self.used_total, used)
        return throttle.DrawRate(self.caller, self.id, self.sequence, self.used_total, **fields)

    def request_tokens(self, **fields):
        outcome = self.harness.submit(self.command(**fields))
        assert outcome.status == DONE, outcome
        return self.record

    def report(self, **feedback):
        return self.request_tokens(feedback=throttle.Feedback(**feedback))

    @property
    def record(self):
        return self.harness.state.throttle.provider(NAME).holders[self.id]
