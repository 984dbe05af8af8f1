"""A holder's warning at the end of its duration or grace period, on a virtual clock. Leases last 30 s."""

import asyncio
import math
from functools import partial
from types import SimpleNamespace

import pytest

from raftalloc.api.v1.allocator_pb2 import GetResponse, RenewResponse
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.client.handles.keepalive import KeepAlive
from raftalloc.client.handles.tracking import AllocationTracker
from raftalloc.errors import Rejected
from tools.simulation.loop import new_loop

GRANTED_MS = 1_500_000_000_000
"""Years from this machine's wall clock, which must play no part."""
TTL_MS = 30_000


class Holder:
    """A tracker and its cluster, which sends no notices. Times are seconds since the grant."""

    def __init__(self, *, ends_at=0, cut_off_at=math.inf):
        self.loop = new_loop()
        self.started_at = self.loop.time()
        self.ends_ms = ends_at and GRANTED_MS + 1000 * ends_at
        self.preempt_ms = 0
        self.cut_off_at = cut_off_at
        self.request_delay = self.reply_delay = 0
        self.renewals = 0
        self.reports = []
        outages = SimpleNamespace(is_client_closed=False)
        self.tracker = AllocationTracker(
            SimpleNamespace(allocator=self, _caller=SimpleNamespace(outages=outages)),
            KeepAlive(self.renew),
            card_reader=None,
            message=self.describe(),
            on_update=lambda: self.report(self.tracker.unconfirmed),
            on_move=pytest.fail,
            on_loss=self.report,
        )

    @property
    def now(self):
        return self.loop.time() - self.started_at

    def report(self, error):
        if error:
            self.reports.append((error.code, self.now))

    def describe(self):
        now_ms = GRANTED_MS + round(1000 * self.now)
        if 0 < self.ends_ms <= now_ms:
            return Allocation(id=1, state=Allocation.STATE_ENDED, end_reason="DURATION_ENDED")
        return Allocation(
            id=1,
            state=Allocation.STATE_LIVE,
            granted_ms=GRANTED_MS,
            lease_ttl_ms=TTL_MS,
            expires_ms=min(now_ms + TTL_MS, self.ends_ms or math.inf),
            ends_ms=self.ends_ms,
            preempt_ms=self.preempt_ms,
        )

    async def renew(self, *_):
        self.renewals += 1
        if self.now >= self.cut_off_at:
            await asyncio.sleep(3600)
        await asyncio.sleep(self.request_delay)
        if (allocation := self.describe()).end_reason:
            raise Rejected("ALREADY_ENDED", "allocation 1 has already ended")
        await asyncio.sleep(self.reply_delay)
        return RenewResponse(allocation=allocation)

    async def get(self, _request):
        return GetResponse(allocation=self.describe())

    def at(self, seconds, action):
        self.loop.call_at(self.started_at + seconds, action)

    def extend(self):
        self.ends_ms += 100_000

    def receive_state(self):
        self.tracker.update(self.describe())

    def first_report(self, seconds):
        async def run():
            self.tracker.start_renewing()
            await asyncio.sleep(seconds)
            self.tracker.stop()
            await asyncio.sleep(1)

        self.loop.run(run())
        return self.reports[0] if self.reports else None


@pytest.mark.parametrize(("ends_at", "cut_off_at"), [(5, 0), (25, 20), (100, 85), (3600, 3599)])
def test_holder_that_is_cut_off_is_warned_soon_after_its_end(ends_at, cut_off_at):
    report = Holder(ends_at=ends_at, cut_off_at=cut_off_at).first_report(ends_at + 10)
    assert report == ("LEASE_UNCONFIRMED", pytest.approx(ends_at + 2.5))


@pytest.mark.parametrize(("ends_at", "warned_at"), [(0, 8.5), (15, 8.5), (3600, 8.5), (4, 6.5)])
def test_holder_that_is_cut_off_is_warned_after_its_grace_period_or_earlier_end(ends_at, warned_at):
    holder = Holder(ends_at=ends_at, cut_off_at=2)
    holder.preempt_ms = GRANTED_MS + 6000
    holder.at(1, holder.receive_state)
    assert holder.first_report(20) == ("LEASE_UNCONFIRMED", pytest.approx(warned_at))


@pytest.mark.parametrize(("request_delay", "clock_step"), [(6, 0), (0, 2), (0, -2)])
def test_clock_offset_ignores_a_delayed_renewal_but_follows_a_step(request_delay, clock_step):
    """`run` stops its job by this offset."""
    holder = Holder()
    holder.request_delay = request_delay
    offsets = []
    holder.at(1, lambda: setattr(holder, "started_at", holder.started_at + clock_step))
    holder.at(16, lambda: offsets.append(holder.tracker.known_end.clock_offset_s))
    holder.first_report(17)
    assert offsets == [pytest.approx(holder.started_at - GRANTED_MS / 1000, abs=0.01)]


def test_connected_holder_gets_the_real_reason():
    assert Holder(ends_at=5).first_report(8) == ("DURATION_ENDED", pytest.approx(5.5))


def test_extension_by_an_operator_just_before_the_end_causes_no_loss():
    holder = Holder(ends_at=5)
    holder.at(4.99, holder.extend)
    assert holder.first_report(100) is None


def test_own_extension_causes_no_loss_in_an_outage_at_the_old_end():
    holder = Holder(ends_at=5, cut_off_at=4)
    holder.at(2, holder.extend)
    holder.at(3, holder.receive_state)
    assert holder.first_report(25) is None


def test_warning_clears_when_the_holder_learns_of_an_extension():
    holder = Holder(ends_at=5, cut_off_at=0)
    holder.at(4, holder.extend)
    holder.at(10, holder.receive_state)
    assert holder.first_report(11)
    assert holder.tracker.unconfirmed is None


def test_released_allocation_asks_nothing_at_its_end():
    holder = Holder(ends_at=5)
    assert holder.first_report(4.9) is None
    assert holder.renewals == 0


def test_end_that_is_learned_after_it_has_passed_is_asked_about_at_once():
    holder = Holder(cut_off_at=1)
    holder.preempt_ms = GRANTED_MS + 3000
    holder.at(5, holder.receive_state)
    assert holder.first_report(40) == ("LEASE_UNCONFIRMED", pytest.approx(7, abs=0.1))


def ask_before_the_end(reply_delay):
    """Return a holder that is cut off at its end, after a slow reply to a question from just before."""
    holder = Holder(ends_at=5, cut_off_at=5)
    holder.reply_delay = reply_delay
    holder.tracker.start_renewing = partial(holder.tracker.start_renewing, holder.started_at - 0.6)
    return holder


def test_holder_asks_again_after_a_reply_from_before_the_end():
    report = ask_before_the_end(reply_delay=1.9).first_report(40)
    assert report == ("LEASE_UNCONFIRMED", pytest.approx(9.3, abs=0.1))


def test_late_reply_from_before_the_end_keeps_the_warning():
    holder = ask_before_the_end(reply_delay=2.5)
    warnings = []
    holder.at(8, lambda: warnings.append(holder.tracker.unconfirmed))
    holder.first_report(10)
    assert warnings[0].code == "LEASE_UNCONFIRMED"
