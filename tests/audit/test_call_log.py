"""Denials reach the log at a bounded rate, and every one is counted."""

import asyncio
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.cluster.audit import DENIAL, DENIED, DISCLOSURE, OK, RecordCall
from raftalloc.errors import NotLeader
from raftalloc.runtime.system import SystemRng
from raftalloc.service.leader import call_log
from raftalloc.service.leader.call_log import DETAILED_MAX, CallLog, CallTally
from tests.audit.support import FastClock
from tools.support.waiting import until


def denial(method="Admin/Snapshot"):
    return RecordCall(DENIAL, method, DENIED, "n2", 5, "no permission")


def total(envelopes):
    return sum(1 + each.command.suppressed for each in envelopes)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 60), st.integers(0, 30)), max_size=400))
def test_report_is_bounded_and_counts_every_call(calls):
    tally = CallTally()
    for principal, method in calls:
        tally.add(f"p{principal}", denial(f"m{method}"))
    envelopes = tally.take()
    assert len(envelopes) <= 2 * DETAILED_MAX + 1
    assert total(envelopes) == len(calls)
    assert not tally


def test_flood_by_one_principal_hides_neither_another_principal_nor_a_backup():
    tally = CallTally()
    for number in range(1000):
        tally.add("noisy", denial(f"m{number}"))
    tally.add("quiet", denial())
    tally.add("noisy", RecordCall(DISCLOSURE, "Admin/ReadState", OK, "n2", 5))
    *_, quiet, backup = tally.take()
    assert (quiet.origin.principal, quiet.command.suppressed) == ("quiet", 0)
    assert backup.command.method == "Admin/ReadState"


class Pair:
    """A leader and a follower whose messages can be dropped."""

    def __init__(self):
        self.logged, self.reports, self.drop, self.has_quorum = [], 0, [], True
        self.engine = SimpleNamespace(rules_version=2)
        self._listeners = {}
        self.leader, self.follower = self._replica("n1", "n2"), self._replica("n2", "n1")

    def _replica(self, name, other):
        def send(to, message):
            if message["type"] in self.drop:
                self.drop.remove(message["type"])
            else:
                self._listeners[to, message["type"]](name, message)
            return True

        peers = SimpleNamespace(
            leader_id="n1",
            peer_ids=(other,),
            send_message=send,
            on_message=lambda kind, call: self._listeners.update({(name, kind): call}),
        )
        parts = {"engine": self.engine, "proposer": self, "peers": peers, "clock": FastClock()}
        return CallLog(**parts, rng=SystemRng(), batch_commands=3)

    async def submit(self, envelopes):
        if not self.has_quorum:
            raise NotLeader
        self.logged += envelopes

    async def close(self):
        await self.follower.close()
        await self.leader.close()


def test_report_of_a_follower_is_logged_once_despite_lost_messages(run, monkeypatch):
    monkeypatch.setattr(call_log, "ATTEMPT_SECONDS", 0.02)

    async def scenario():
        pair = Pair()
        pair.drop = ["calls_report", "calls_recorded", "calls_recorded"]
        for number in range(10):
            pair.follower.add(f"p{number}", denial())
        await until(lambda: not pair.drop)
        pair.follower.add("last", denial())
        await until(lambda: pair.logged[-1].origin.principal == "last")
        await pair.close()
        assert len(pair.logged) == 11

    run(scenario())


def test_calls_wait_for_a_quorum(run):
    async def scenario():
        pair = Pair()
        pair.has_quorum = False
        for _ in range(50):
            pair.leader.add("p", denial())
            await asyncio.sleep(0.001)
        assert pair.logged == []
        pair.has_quorum = True
        await until(lambda: total(pair.logged) == 50)
        assert len(pair.logged) <= 2
        pair.leader.add("p", denial())
        await pair.close()
        assert total(pair.logged) == 51

    run(scenario())
