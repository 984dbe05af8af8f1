"""The log gives each loss, return and change of leader once, with its cause."""

import asyncio
import logging

import pytest

from raftalloc.raft.node import incident_log
from raftalloc.raft.node.incident_log import SHUTDOWN, SLOW_DISK, IncidentLog
from tests.raft.support.simulated import SimulatedCluster, writing


class Observer:
    """The replica n1, which begins as a follower of n2."""

    def __init__(self, caplog):
        self._caplog = caplog
        self._now = 0.0
        self.log = IncidentLog("n1", self)
        self.wait(1, "n2", "n3")
        self.log.observe_leader("n2", 1)
        caplog.set_level(logging.INFO, incident_log.__name__)
        caplog.clear()

    def monotonic(self):
        return self._now

    def wait(self, seconds, *connected):
        for _ in range(round(seconds * 10)):
            self._now += 0.1
            self.log.observe_peers(("n2", "n3"), connected)

    @property
    def lines(self):
        return [f"{record.levelname} {record.getMessage()}" for record in self._caplog.records]


@pytest.fixture
def n1(caplog):
    return Observer(caplog)


def test_killed_leader_is_logged_before_its_successor(n1):
    n1.log.on_connection_lost("n2", "closed by peer")
    n1.wait(0.1, "n3")
    n1.log.observe_leader("n3", 2)
    n1.wait(20, "n3")
    n1.wait(1, "n2", "n3")
    assert n1.lines == [
        "WARNING lost peer n2: closed by peer",
        "INFO n3 is the leader in term 2, because n2 was lost",
        "INFO peer n2 is back after 20 s",
    ]


def test_announced_shutdown_is_no_warning(n1):
    n1.log.on_announcement("n2", SHUTDOWN)
    n1.log.observe_leader("n3", 2)
    n1.wait(5, "n3")
    assert n1.lines == [
        "INFO n3 is the leader in term 2, because n2 is shutting down",
        "INFO peer n2 has shut down",
    ]


def test_cause_explains_only_one_transfer(n1):
    n1.log.on_announcement("n2", SLOW_DISK)
    for term, leader in enumerate(["n3", "n2", "n3"], 2):
        n1.log.observe_leader(leader, term)
    assert ["slow disk" in line for line in n1.lines] == [True, False, False]


def test_quick_reconnection_is_not_logged(n1):
    n1.wait(0.3, "n2")
    n1.wait(5, "n2", "n3")
    assert n1.lines == []


def test_timeout_is_logged_despite_a_quick_reconnection(n1):
    n1.log.on_connection_lost("n3", "no data received for 4 s")
    n1.log.on_timeout("n3")
    n1.wait(1, "n2", "n3")
    assert n1.lines == [
        "WARNING lost peer n3: no data received for 4 s",
        "INFO peer n3 is back after 0 s",
    ]


def test_flapping_is_summarized_and_ends_with_the_current_state(n1):
    for _ in range(150):
        n1.wait(1, "n2")
        n1.wait(1, "n2", "n3")
    n1.wait(60, "n2")
    assert len(n1.lines) <= 20
    assert n1.lines[-1].startswith("WARNING lost peer n3")


def test_isolated_leader_says_why_it_steps_down(tmp_path, run_virtual, caplog):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            cluster.network.isolate((await cluster.leader()).replica_id)
            await asyncio.sleep(3)

    run_virtual(scenario())
    assert caplog.text.count("stepped down as leader, because a majority stopped responding") == 1
