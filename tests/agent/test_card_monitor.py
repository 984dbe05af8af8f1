"""A card's idle time grows only over intervals that were observed."""

import asyncio

import pytest

from raftalloc.agent import card_monitor
from raftalloc.agent.utilization import SMOOTHING_S
from raftalloc.api.gpu_cards import card_attributes
from raftalloc.api.v1 import fleet_pb2
from tests.agent import fake_nvml
from tests.agent.fake_nvml import Card


class Machine:
    """A monitor and the fake driver on one clock, which the test advances."""

    def __init__(self):
        self.now = 1000.0
        self.monitor = card_monitor.CardMonitor()

    def measure(self, after_s=0):
        self.now += after_s
        asyncio.run(self.monitor.measure())
        return self.idle_ms()

    def idle_ms(self, uuids=("GPU-aa", "GPU-ab", "GPU-c")):
        attributes = card_attributes([str(number) for number in range(3)], uuids)
        node = fleet_pb2.Node(devices=[{}] * 3, attributes=attributes)
        return list(self.monitor.describe(node).idle_ms)

    def burst(self, card):
        card.busy = 1
        self.now += 0.25
        card.busy = 0
        self.now += 0.75


@pytest.fixture
def machine(cards, monkeypatch):
    machine = Machine()
    monkeypatch.setattr(card_monitor, "loop_time", lambda: machine.now)
    monkeypatch.setattr(fake_nvml, "now_s", lambda: machine.now)
    return machine


def test_memory_is_no_activity_but_a_burst_between_readings_is(machine, cards):
    cards[0].used_mib, cards[2].busy = 78_000, 5
    assert machine.measure() == [-1, -1, 0]
    assert machine.measure(3) == [3000, 3000, 0]
    machine.burst(cards[1])
    assert machine.measure(2) == [6000, 0, 0]
    assert machine.measure(3) == [9000, 3000, 0]
    assert [card.open_count for card in cards] == [4, 4, 4]


def test_gap_that_the_buffer_does_not_cover_restarts_the_count(machine, cards):
    cards[1].buffer_s, cards[2].buffer_s = 5, 0
    machine.measure()
    assert machine.measure(1) == [1000, 1000, 1000]
    assert machine.measure(4) == [5000, 5000, -1]
    assert machine.measure(10) == [15_000, -1, -1]
    assert machine.measure(1) == [16_000, 1000, 1000]


def test_buffer_that_has_stopped_covers_nothing(machine, monkeypatch):
    machine.measure()
    monkeypatch.setattr(fake_nvml, "now_s", lambda: 1000.0)
    assert machine.measure(3) == [-1, -1, -1]


def test_failed_reading_restarts_the_count(machine, cards):
    machine.measure()
    lost, cards[0], cards[1].busy = cards[0], None, None
    assert machine.measure(1) == [-1, -1, 1000]
    cards[0], cards[1].busy = lost, 0
    assert machine.measure(1) == [-1, -1, 2000]
    assert machine.measure(1) == [1000, 1000, 3000]


def test_old_reading_is_unknown_and_never_extrapolated(machine):
    machine.measure()
    machine.measure(3)
    machine.now += card_monitor.FRESH_S
    assert machine.idle_ms() == [3000] * 3
    machine.now += 1
    assert machine.idle_ms() == [-1] * 3


def test_devices_are_matched_by_uuid_and_mig_instances_are_unknown(machine, cards):
    cards[0].busy, cards[1].instances = 50, [Card("MIG-1", busy=None)]
    machine.measure()
    machine.measure(3)
    assert machine.idle_ms(["GPU-c", "MIG-1", "GPU-aa"]) == [3000, -1, 0]
    assert machine.idle_ms([]) == [-1] * 3
    assert machine.monitor.share is None


def test_gpu_use_is_a_smoothed_mean(machine, cards):
    cards[0].busy = 90
    machine.measure()
    assert machine.monitor.share == 300
    cards[0].busy = 0
    machine.measure(SMOOTHING_S / 2)
    assert machine.monitor.share == 150


@pytest.mark.parametrize(("buffer_s", "pause_s"), [(15, 3), (2, 1), (0, 1)])
def test_card_without_a_long_buffer_is_polled(machine, cards, monkeypatch, buffer_s, pause_s):
    async def stop_at_pause(seconds):
        raise InterruptedError(seconds)

    cards[1].buffer_s = buffer_s
    monkeypatch.setattr(asyncio, "sleep", stop_at_pause)
    with pytest.raises(InterruptedError) as pause:
        asyncio.run(machine.monitor.run())
    assert pause.value.args == (pause_s,)
