"""A new client pauses only if the cluster is slow to accept it, and never beyond its limit."""

import asyncio

import pytest

from raftalloc.client.rpc import first_contact
from raftalloc.client.rpc.first_contact import PAUSE_FACTOR, FirstContact
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.status import LEADER
from raftalloc.client.rpc.transport import Contact
from tools.simulation.loop import new_loop

FAST = (0, Contact.CONNECTED)
SLOW = (2, Contact.CONNECTED)
TIMED_OUT = (4, Contact.HANDSHAKE_TIMED_OUT)
REFUSED = (0, Contact.FAILED)


@pytest.fixture(autouse=True)
def _longest_pauses(monkeypatch):
    monkeypatch.setattr(first_contact, "jitter", lambda: 1)


def wait_for_turn(checks, *, seconds=300, requests=1):
    """Return the virtual time until the requests may be sent, and the addresses that were checked."""
    loop = new_loop()
    addresses = []

    async def check(address):
        duration, contact = checks[len(addresses)]
        addresses.append(address)
        await asyncio.sleep(duration)
        return contact

    async def scenario():
        contact = FirstContact(Router(["a:1", "b:1"], None, loop.time), check, loop.time)
        started_at = loop.time()
        await asyncio.gather(*(contact.wait_for_turn(seconds, 10) for _ in range(requests)))
        return round(loop.time() - started_at), addresses

    try:
        return loop.run(scenario())
    finally:
        loop.close()


@pytest.mark.parametrize("check", [FAST, REFUSED])
def test_quick_result_causes_no_pause(check):
    assert wait_for_turn([check]) == (0, ["a:1"])


def test_slow_name_lookup_causes_no_pause():
    assert wait_for_turn([SLOW, FAST]) == (2, ["a:1", "a:1"])


@pytest.mark.parametrize("requests", [1, 50])
def test_surge_pauses_a_client_once_and_opens_no_other_connection(requests):
    assert wait_for_turn([SLOW, SLOW], requests=requests) == (4 + 4 * PAUSE_FACTOR, ["a:1", "a:1"])


def test_pause_ends_within_the_limit():
    assert wait_for_turn([SLOW, SLOW], seconds=9)[0] == 9


def test_request_without_a_wait_makes_no_check():
    assert wait_for_turn([], seconds=0) == (0, [])


def test_one_frozen_replica_is_not_a_surge():
    assert wait_for_turn([TIMED_OUT, FAST]) == (4, ["a:1", "b:1"])


def test_unknown_address_that_stays_silent_gets_only_the_timeout():
    assert wait_for_turn([TIMED_OUT] * 3)[0] == 10


def test_replica_that_outlasts_a_short_timeout_is_not_tried_next():
    loop = new_loop()
    router = Router(["a:1", "b:1"], None, loop.time)
    try:
        loop.run(FirstContact(router, lambda _: asyncio.sleep(4), loop.time).connect(2))
        assert router.pick() == "b:1"
    finally:
        loop.close()


@pytest.mark.parametrize(
    ("check", "later_s", "expected"), [(FAST, 0, "b:1"), (SLOW, 0, "a:1"), (SLOW, 100, "b:1")]
)
def test_client_moves_to_the_leader_only_after_the_surge(check, later_s, expected):
    loop = new_loop()
    router = Router(["a:1", "b:1"], None, loop.time)
    contact = FirstContact(router, lambda _: asyncio.sleep(*check), loop.time)
    try:
        loop.run(contact.wait_for_turn(300, 10))
        loop.run(asyncio.sleep(later_s))
        router.record_response("a:1", {LEADER: "b:1"})
        assert router.pick() == expected
    finally:
        loop.close()
