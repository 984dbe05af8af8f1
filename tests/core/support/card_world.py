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
from raftalloc.core.model.default_agents import PROGRAM_LABEL
from raftalloc.core.model.events import Granted
from raftalloc.core.model.fleet.cards import ReportCards
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC, PlacementSpec
from raftalloc.server.convert.card_reports import parse_fills
from raftalloc.service.leader.card_reports import CardReports
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

DRIVERS = ("ids", "ids without sizes", "no ids", "agent of 0.13.0")
CARD_MIB = 24_000
MEASURE_S, HEARTBEAT_S, RETURN_S = 3, 6, 10
JOB_TERMS = PlacementSpec(labels=((PROGRAM_LABEL, "python"),))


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
    has_crept: bool = False


@dataclass(eq=False)
class Grant:
    """`reading` is the time of the last reading that was sent before it, and `next_reading` follows its end."""

    id: int
    agent: str
    units: int
    start: int
    reading: int
    is_job: bool
    end: float = math.inf
    next_reading: float = math.inf
    will_release: bool = False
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
        """A resident starts or grows only where the readings can tell it from a holder's process."""
        if not self._chance(8):
            return
        running = card.running(self.now)
        resident = next((each for each in running if each.grant is None), None)
        unsettled = [each for each in card.grants if not self._is_settled(each)]
        is_vacant = not unsettled
        is_quiet = is_vacant and all(
            each.end < self.sent_reading for each in card.processes if each.grant
        )
        has_sizes = self.driver == "ids"
        # Without sizes, its growth would pass for a part of a cache.
        has_cache = any(each.grant and each.first_grant not in unsettled for each in running)
        may_creep = resident and not resident.has_crept and (has_sizes or not has_cache)
        if resident and (is_quiet or has_sizes) and self._chance(8):
            resident.end = self.now
        elif resident and is_quiet and resident.units < 250 and self._chance(2):
            resident.units += 110
            self.counts["grown between grants"] += resident.has_crept
        elif may_creep and self._will_release(unsettled, resident):
            resident.units, resident.has_crept = resident.units + 5, True
        elif not resident and has_sizes and self._will_release(unsettled, None):
            self._start(card, self.random.randrange(110, 250), None)
            self.counts["started during a job"] += 1
        elif not resident and (is_quiet or (is_vacant and has_sizes)):
            self._start(card, self.random.randrange(110, 250), None)
            self.counts["residents"] += 1
        else:
            return
        card.resident_changed = self.now

    def _is_settled(self, grant):
        return grant.end < self.sent_reading and (grant.is_returned or not grant.is_lost)

    def _will_release(self, unsettled, resident):
        """Choose a card's only grant, for a resident to change during it. One starts only during a job."""
        if len(unsettled) != 1:
            return False
        (grant,) = unsettled
        if grant.units == 1_000 and self.now < grant.end and (resident or grant.is_job):
            grant.will_release = True
            return True
        return False

    def _request(self, card):
        if any(each.will_release and not self._is_settled(each) for each in card.grants):
            return
        if card.resident_changed >= self.sent_reading or not self._chance(12):
            return
        # A holder that has released a card may have kept its memory, and then asks again.
        kept = [each for each in card.running(self.now) if _is_cache(each, self.now)]
        is_visit = bool(kept) and self._chance(2)
        kept = [] if is_visit else kept
        is_job = not kept and self._chance(3)
        agent = kept[0].grant.agent if kept else f"a{self.random.randrange(3)}_{card.number}"
        agent = "cli" if is_job else "visitor" if is_visit else agent
        units = 1_000 if kept or is_visit else self.random.choice(card.shares)
        terms = JOB_TERMS if is_job else NO_PLACEMENT_SPEC
        self.harness.submit(
            allocate(agent, gpu=units, gpu_models=(f"m{card.number}",), terms=terms)
        )
        for event in self.harness.last_events(Granted):
            grant = Grant(event.allocation_id, agent, units, self.now, self.sent_reading, is_job)
            card.grants.append(grant)
            if kept:
                self.counts["back after another holder"] += kept[0].grant is not card.grants[-2]
                kept[0].grant = grant
                self.counts["consecutive grants"] += 1
            elif not self._chance(6):
                room = 1_000 - sum(each.units for each in card.running(self.now))
                size = min(self.random.randrange(120, 7 * units // 10), room)
                if size < 120:
                    continue
                self._start(card, size, grant, self.random.choice((0, 0, 1, 4)))

    def _end_grants(self, card):
        for grant in card.live(self.now):
            if not self._chance(self.random.choice((4, 60)) if grant.units == 1_000 else 30):
                continue
            grant.end, grant.is_lost = self.now, not grant.will_release and self._chance(2)
            own = [each for each in card.processes if each.grant is grant]
            if grant.is_lost:
                self.harness.submit(Terminate(grant.id, "test"))
                stays_s = self.random.choice((0, 2, 25, 60))
            else:
                self.harness.release(grant.id)
                may_cache = grant.units == 1_000 and not grant.is_job and grant.agent != "visitor"
                may_cache &= self.driver == "ids" or not grant.will_release
                stays_s = math.inf if may_cache and self._chance(2) else 0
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
        """A process that appears during a holder's grant may also count against its next one, or as a neighbour's."""
        agents = [each.agent for each in (grant, *card.live(self.now))]
        own = [
            each
            for each in card.grants
            if each.agent in agents and not (each.is_lost or each.is_job)
        ]
        # If a neighbour's process counts, then this one may be the neighbour's instead.
        starts = [
            process.start,
            *(each.start for each in card.running(self.now) if each.grant in card.live(self.now)),
        ]
        is_inherited = any(
            each.reading <= start < each.next_reading for each in own for start in starts
        )
        return self.driver == "ids" and process.start < grant.reading and not is_inherited


def _is_cache(process, now):
    return process.grant and process.grant.end <= now and not process.grant.is_lost
