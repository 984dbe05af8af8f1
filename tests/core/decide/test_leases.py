"""Renewals, extensions and outages never shorten a lease or take it past the allocation's end."""

import pytest

from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query import views
from raftalloc.core.state.allocations.table import pack_devices, unpack_devices
from tests.core.support.commands import allocate, code_of, node, not_none
from tests.core.support.harness import Harness


@pytest.fixture
def harness():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=8000))
    return harness


def lease_and_end(harness, object_id=1):
    found = not_none(views.allocation(harness.state, object_id))
    return found.expires_ms, found.ends_ms


def test_a_renewal_counts_from_now_and_not_past_the_end(harness):
    harness.submit_at(1000, allocate("a", cpu=1000, lease_ttl_ms=1000, duration_ms=2500))
    assert lease_and_end(harness) == (2000, 3500)
    harness.submit_at(1900, commands.Renew(1, 1, "a"))
    assert lease_and_end(harness) == (2900, 3500)
    harness.submit_at(2800, commands.Renew(1, 1, "a"))
    assert lease_and_end(harness) == (3500, 3500)
    harness.submit_at(3500, commands.Tick())
    assert [e.reason for e in harness.last_events(events.Ended)] == [events.DURATION_ENDED]


def test_renewal_does_not_undo_an_outage_extension(harness):
    harness.submit_at(1000, allocate("a", cpu=1000, lease_ttl_ms=1000))
    harness.submit_at(1500, commands.TakeLead("r2", 5000))
    assert lease_and_end(harness) == (7000, 0)
    harness.submit_at(1600, commands.Renew(1, 1, "a"))
    assert lease_and_end(harness) == (7000, 0)
    harness.submit_at(6500, commands.Renew(1, 1, "a"))
    assert lease_and_end(harness) == (7500, 0)


def test_new_leader_extends_leases_that_were_due_during_the_outage(harness):
    """The leader's first entry is past the expiry time, so the extension must precede the timers."""
    harness.submit_at(
        1000, allocate("a", cpu=1000, lease_ttl_ms=1000), allocate("b", cpu=1000, duration_ms=900)
    )
    harness.submit_at(1000, allocate("c", cpu=1000, lease_ttl_ms=1000, duration_ms=1200))
    harness.submit_at(60_000, commands.TakeLead("r2", 59_000), commands.Tick())
    assert lease_and_end(harness, 1) == (61_000, 0)
    assert sorted(e.allocation_id for e in harness.last_events(events.Ended)) == [2, 3]
    harness.submit_at(61_000, commands.Tick())
    assert [e.reason for e in harness.last_events(events.Ended)] == [events.LEASE_EXPIRED]


def test_outage_extension_stops_at_the_end_time(harness):
    harness.submit_at(1000, allocate("a", cpu=1000, lease_ttl_ms=1000, duration_ms=10_000))
    harness.submit_at(1500, commands.TakeLead("r2", 20_000))
    assert lease_and_end(harness) == (11_000, 11_000)


def test_zero_outage_changes_nothing(harness):
    harness.submit_at(1000, allocate("a", cpu=1000, lease_ttl_ms=1000))
    harness.submit_at(1500, commands.TakeLead("r2", 0))
    assert lease_and_end(harness) == (2000, 0)


def test_extension_applies_only_to_allocations_with_an_end(harness):
    harness.submit_at(
        1000, allocate("a", cpu=1000, duration_ms=1000), allocate("b", cpu=1000, lease_ttl_ms=500)
    )
    assert harness.submit_at(1400, commands.Renew(1, 1, "a", 2000)).status == DONE
    assert lease_and_end(harness) == (0, 4000)
    harness.submit_at(1400, commands.Renew(2, 2, "b", 2000))
    assert lease_and_end(harness, 2) == (1900, 0)
    harness.submit_at(2000, commands.Tick())
    assert lease_and_end(harness) == (0, 4000)
    assert code_of(harness.submit_at(2001, commands.Renew(1, 1, "a"))) == rejections.NO_LEASE


def test_a_grant_takes_the_earlier_of_lease_and_end(harness):
    harness.submit_at(1000, allocate("a", cpu=1000, lease_ttl_ms=9000, duration_ms=500))
    assert lease_and_end(harness) == (1500, 1500)
    harness.submit_at(1500, commands.Tick())
    assert [e.reason for e in harness.last_events(events.Ended)] == [events.DURATION_ENDED]


def test_tokens_rise_over_releases_and_restarts(harness):
    tokens = []
    for round_ in range(5):
        granted = harness.submit_at(1000 + round_, allocate("a", cpu=8000))
        assert granted.status == GRANTED
        tokens.append(granted.token)
        harness.submit_at(1000 + round_, commands.Release(granted.subject, granted.token, "a"))
        harness.replicas.restore_follower()
    assert tokens == [1, 2, 3, 4, 5]


def test_only_the_current_fencing_token_is_accepted(harness):
    harness.submit_at(1000, allocate("a", cpu=1000), allocate("a", cpu=1000))
    assert code_of(harness.submit_at(1001, commands.Release(2, 1, "a"))) == rejections.STALE_TOKEN
    assert harness.submit_at(1002, commands.Release(2, 2, "a")).status == DONE


@pytest.mark.parametrize("devices", [[], [0], [63], [0, 1, 62, 63], list(range(64))])
def test_sixty_four_devices_fit_one_bitmask(devices):
    bits = pack_devices(devices)
    assert -(1 << 63) <= bits < 1 << 63
    assert unpack_devices(bits) == devices


def test_all_sixty_four_devices_of_a_node_can_be_held(harness):
    harness.submit_at(1001, node("big", ("A100",) * 64, cpu=1000))
    assert harness.submit_at(1002, allocate("a", gpu=64_000)).status == GRANTED
    held = not_none(views.allocation(harness.state, 1)).devices
    assert [int(device) for device, _ in held] == list(range(64))
    harness.replicas.restore_follower()
    assert harness.submit_at(1003, commands.Release(1, 1, "a")).status == DONE
    assert harness.submit_at(1004, allocate("a", gpu=1, gpu_models=("A100",))).status == GRANTED
