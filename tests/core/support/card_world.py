"""Simulate processes on GPUs, and compare the cluster's withheld cards with who really owns the memory.

Readings pass through the agent's description, the server's parser and the leader's filter. The truth
uses only each process's owner, which no reading shows.
"""

import math
import random  # noqa: TID251 - seeded
from collections import Counter
from dataclasses import dataclass, field

from raftalloc.agent.card_fill import describe_fill
from raftalloc.agent.devices import Engine, Gpu, GpuProcess
from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.commands import Terminate, Tick
from raftalloc.core.model.events import Granted
from raftalloc.core.model.fleet.cards import ReportCards
from raftalloc.server.convert.card_reports import parse_fills
from raftalloc.service.leader.card_reports import CardReports
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

DRIVERS = ("ids", "ids without sizes", "no ids", "agent of 0.13.0")
CARD_MIB = 24_000
MEASURE_S, HEARTBEAT_S, RETURN_S = 3, 6, 10


@dataclass(eq=False)
class Process:
    """`grant` is its owner's latest grant, or None for a resident. Times are in seconds."""

    pid: int
    units: int
    grant: Grant | None
    first_grant: Grant | None
    start: int
    end: float = math.inf
    works: bool = False


@dataclass(eq=False)
class Grant:
    """`reading` is the time of the last reading that was sent before it, and `next_reading` follows its end."""

    id: int
    agent: str
    units: int
    start: int
    reading: int
    end: float = math.inf
    next_reading: float = math.inf
    is_lost: bool = False
    is_ambiguous: bool = False
    is_returned: bool = False
    unused_since: float = math.inf


@dataclass
class Card:
    number: int
    shares: tuple[int, ...]
    processes: list[Process] = field(default_factory=list)
    grants: list[Grant] = field(default_factory=list)
    resident_changed: int = 0

    def running(self, now):
        return [each for each in self.processes if each.start <= now < each.end]

    def live(self, now):
        return [each for each in self.grants if now < each.end]

    def process_of(self, grant, now):
        return next((each for each in self.running(now) if each.grant is grant), None)


class CardWorld:
    """One node, whose agent measures, reports and restarts. `counts` tells which checks were reached."""

    def __init__(self, seed, driver, **options):
        self.random, self.driver = random.Random(seed), driver
        self.cards = [Card(0, (1_000,)), Card(1, (500,)), Card(2, (250, 250, 500, 1_000))]
        self.harness = Harness(node("n", ("m0", "m1", "m2")), **options)
        self.reports, self.counts = CardReports(), Counter()
        self.now, self.next_pid = 1, 1
        self.up_since, self.sent_reading = 2, 0
        self.reading = (0, ())

    def run(self, seconds):
        for self.now in range(2, seconds):
            self.harness.advance_to(1_000 * self.now)
            self._run_agent()
            self.harness.advance(500)
            for card in self.cards:
                self._change_residents(card)
                self._end_grants(card)
                self._request(card)
                self._check(card)
        return self.counts

    def _chance(self, once_in):
        return self.random.randrange(once_in) == 0

    def _run_agent(self):
        if self._chance(200):
            self.up_since = self.now + self.random.randrange(1, 40)
            self.counts["restarts"] += 1
        uptime = self.now - self.up_since
        if uptime >= 0 and uptime % MEASURE_S == 0:
            self.reading = self.now, [self._describe(card) for card in self.cards]
        if uptime >= 0 and uptime % HEARTBEAT_S == 0:
            self.sent_reading, fills = self.reading
            for grant in (each for card in self.cards for each in card.grants):
                if grant.end < self.sent_reading:
                    grant.next_reading = min(grant.next_reading, self.sent_reading)
            cards = parse_fills("fills", fleet_pb2.NodeUse(fills=fills))
            report = ReportCards("n", cards, 1_000 * self.sent_reading, 600_000)
            self.reports.record(self.harness.state, report, self.harness.now_ms)
        if due := self.reports.pop_due(self.now):
            self.harness.submit(*due, Tick())

    def _describe(self, card):
        running = card.running(self.now - 0.5)  # The step's changes follow its reading.
        mib = {each.pid: each.units * CARD_MIB // 1_000 for each in running}
        listed = {} if self.driver == "no ids" else mib
        has_sizes = self.driver != "ids without sizes"
        gpu = Gpu(
            str(card.number),
            "",
            "",
            CARD_MIB << 20,
            None,
            {"kernels": Engine(90 * any(each.works for each in running))},
            sum(mib.values()) << 20,
            frozenset(listed),
            tuple(GpuProcess(pid, "python", size * has_sizes) for pid, size in listed.items()),
        )
        fill = describe_fill(card.number, gpu)
        if self.driver == "agent of 0.13.0":
            return fleet_pb2.CardFill(device=fill.device, units=fill.units)
        return fill

    def _start(self, card, units, grant, delay=0):
        self.next_pid += 1
        process = Process(
            self.next_pid, units, grant, grant, self.now + delay, works=self._chance(2)
        )
        card.processes.append(process)

    def _change_residents(self, card):
        """A resident starts only where a reading separates it from the grants before and after it."""
        if not self._chance(8):
            return
        running = card.running(self.now)
        resident = next((each for each in running if each.grant is None), None)
        is_vacant = all(
            each.end < self.sent_reading and (each.is_returned or not each.is_lost)
            for each in card.grants
        )
        is_quiet = is_vacant and all(
            each.end < self.sent_reading for each in card.processes if each.grant
        )
        has_sizes = self.driver == "ids"
        if resident and (is_quiet or has_sizes) and self._chance(8):
            resident.end = self.now
        elif not resident and (is_quiet or (is_vacant and has_sizes)):
            self._start(card, self.random.randrange(110, 250), None)
            self.counts["residents"] += 1
        else:
            return
        card.resident_changed = self.now

    def _request(self, card):
        if card.resident_changed >= self.sent_reading or not self._chance(12):
            return
        # A holder that has released a card may have kept its memory, and then asks again.
        kept = [each for each in card.running(self.now) if _is_cache(each, self.now)]
        agent = kept[0].grant.agent if kept else f"a{self.random.randrange(3)}_{card.number}"
        units = 1_000 if kept else self.random.choice(card.shares)
        self.harness.submit(allocate(agent, gpu=units, gpu_models=(f"m{card.number}",)))
        for event in self.harness.last_events(Granted):
            grant = Grant(event.allocation_id, agent, units, self.now, self.sent_reading)
            card.grants.append(grant)
            if kept:
                kept[0].grant = grant
                self.counts["consecutive grants"] += 1
            elif not self._chance(6):
                size = self.random.randrange(120, 7 * units // 10)
                self._start(card, size, grant, self.random.choice((0, 0, 1, 4)))

    def _end_grants(self, card):
        for grant in card.live(self.now):
            if not self._chance(self.random.choice((4, 60)) if grant.units == 1_000 else 30):
                continue
            grant.end, grant.is_lost = self.now, self._chance(2)
            own = [each for each in card.processes if each.grant is grant]
            if grant.is_lost:
                self.harness.submit(Terminate(grant.id, "test"))
                stays_s = self.random.choice((0, 2, 25, 60))
            else:
                self.harness.release(grant.id)
                stays_s = math.inf if grant.units == 1_000 and self._chance(2) else 0
            for process in own:
                process.end = self.now + (stays_s if process.start <= self.now else 0)

    def _check(self, card):
        watch = self.harness.state.fleet.withheld_cards(0)
        withheld = {
            lost.allocation_id for each in watch if each.device == card.number for lost in each.lost
        }
        in_use = sum(each.units for each in card.live(self.now))
        for grant in [each for each in card.grants if each.is_lost and not each.is_returned]:
            grant.is_returned = grant.id not in withheld
            if process := card.process_of(grant, self.now):
                grant.is_ambiguous |= self._may_look_gone(card, grant, process)
                if not grant.is_ambiguous:
                    assert not grant.is_returned, f"returned while in use at {self.now}: {grant}"
                    in_use += grant.units
                    self.counts["kept share" if card.live(self.now) else "kept card"] += 1
            elif self.now < self.up_since or self._may_look_used(card, grant):
                grant.unused_since = math.inf
            else:
                grant.unused_since = min(grant.unused_since, self.now)
                assert self.now - grant.unused_since < RETURN_S, f"kept at {self.now}: {grant}"
                has_resident = any(each.grant is None for each in card.running(self.now))
                self.counts["returned beside a resident"] += grant.is_returned and has_resident
        assert in_use <= 1_000, f"card {card.number} has two users at {self.now}"

    def _may_look_gone(self, card, grant, process):
        """Return whether the readings could be the same if the lost grant's process had left."""
        live = card.live(self.now)
        fits = 4 * process.units <= 5 * sum(each.units for each in live)
        others = [each for each in card.processes if each.grant not in (None, grant)]
        first = process.first_grant
        if self.driver != "ids" and any(
            each.start <= first.start and each.end >= first.reading for each in others
        ):
            return (
                True  # Their memory was in the earlier reading, and may have made way for its own.
            )
        if self.driver not in ("ids", "ids without sizes"):
            return fits
        # The exit of a process whose share has already returned looks like its own.
        has_stray_left = any(
            each.grant.is_returned
            and each.grant.is_ambiguous
            and grant.reading <= each.end <= self.now
            for each in others
        )
        have_started = all(card.process_of(each, self.sent_reading - 0.5) for each in live)
        return fits and (has_stray_left or not have_started)

    def _may_look_used(self, card, grant):
        """Return whether a process runs that appeared after the earlier reading, and has no live grant."""
        return any(
            each.grant
            and each.grant.end <= self.now
            and not self._was_seen_before(card, each, grant)
            for each in card.running(self.now)
        )

    def _was_seen_before(self, card, process, grant):
        """What appears during a holder's grant may also count against its next one."""
        own = [each for each in card.grants if each.agent == grant.agent and not each.is_lost]
        is_inherited = any(each.reading <= process.start < each.next_reading for each in own)
        return self.driver == "ids" and process.start < grant.reading and not is_inherited


def _is_cache(process, now):
    return process.grant and process.grant.end <= now and not process.grant.is_lost
