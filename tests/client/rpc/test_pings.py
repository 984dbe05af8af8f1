"""Silent connections are noticed in time, and busy ones cost no pings. Time is virtual."""

import asyncio
from types import SimpleNamespace

import pytest

from raftalloc.client.handles.keepalive import renewal_interval
from raftalloc.client.handles.session import DEFAULT_LEASE_TTL_S
from raftalloc.client.rpc.pings import IDLE_PING_AFTER_S, URGENT_PING_AFTER_S, Pinger
from raftalloc.client.stubs.base import background_delay


class Connection:
    """A pinger on a loop that has only a clock and one timer."""

    def __init__(self, monkeypatch):
        self.now, self.timer, self.events = 0.0, None, []
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "get_running_loop", lambda: self)
            self.pinger = Pinger(
                lambda: self.events.append("ping"), lambda: self.events.append("dead")
            )
        self.pinger.on_message()

    def time(self):
        return self.now

    def call_later(self, delay, callback):
        self.timer = self.now + delay, callback
        return SimpleNamespace(cancel=lambda: setattr(self, "timer", None))

    def advance(self, seconds):
        end = self.now + seconds
        while self.timer and self.timer[0] <= end:
            (due, callback), self.timer = self.timer, None
            self.now = max(self.now, due)
            callback()
        self.now = end


@pytest.fixture
def connection(monkeypatch):
    return Connection(monkeypatch)


@pytest.mark.parametrize(
    ("ping_after", "bound"), [(IDLE_PING_AFTER_S, 10), (URGENT_PING_AFTER_S, 2)]
)
def test_silence_is_noticed_within_the_bound(connection, ping_after, bound):
    with connection.pinger.watch(IDLE_PING_AFTER_S), connection.pinger.watch(ping_after):
        connection.advance(bound)
    assert connection.events == ["ping", "dead"]


def test_default_lease_needs_no_pings(connection):
    longest_gap = renewal_interval(DEFAULT_LEASE_TTL_S) + background_delay(DEFAULT_LEASE_TTL_S)
    with connection.pinger.watch(IDLE_PING_AFTER_S):
        for _ in range(5):
            connection.advance(longest_gap)
            connection.pinger.on_message()
    connection.advance(60)
    assert connection.events == []


def test_pause_of_the_client_is_not_blamed_on_the_connection(connection):
    with connection.pinger.watch(URGENT_PING_AFTER_S):
        connection.advance(URGENT_PING_AFTER_S)
        connection.now += 60
        connection.advance(0.1)
    assert connection.events == ["ping"]


def test_client_that_is_short_of_cpu_keeps_its_connection(connection):
    with connection.pinger.watch(URGENT_PING_AFTER_S):
        for _ in range(20):
            connection.now += 1
            connection.advance(0)
        assert connection.events == ["ping"]
        connection.advance(1)
    assert connection.events == ["ping", "dead"]


def test_slow_link_gets_longer_to_answer(connection):
    connection.pinger.on_request()
    connection.advance(1.5)
    connection.pinger.on_message()
    with connection.pinger.watch(URGENT_PING_AFTER_S):
        connection.advance(URGENT_PING_AFTER_S + 1.5)
    assert connection.events == ["ping"]
