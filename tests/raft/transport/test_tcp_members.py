"""Two TCP transports without Raft: membership changes, redialling and shutdown."""

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING
from unittest import mock

import pytest

from raftalloc.raft.transport import tcp
from tests.raft.support.endpoints import CLOCK, Endpoint, connected_peers, node
from tools.support.certificates import Authority
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.conftest import Ports, Run

PING = {"type": "response_vote", "term": 1}


@contextmanager
def opened(*endpoints: Endpoint) -> Iterator[None]:
    """Open the endpoints, and destroy them on exit."""
    try:
        for endpoint in endpoints:
            endpoint.open()
        yield
    finally:
        for endpoint in endpoints:
            endpoint.transport.destroy()


@pytest.mark.slow
def test_members_can_be_added_moved_and_removed(tmp_path: Path, run: Run, free_ports: Ports):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("abz", free_ports(3), strict=True))
        a, b = Endpoint(authority, "a", ports, ""), Endpoint(authority, "b", ports, "a")
        a.open()
        b.open()
        b.transport.send(node("a", 0), PING)
        a.transport.addNode(node("b", ports["b"]))
        await until(
            lambda: (
                connected_peers(a.transport) == ("b",) and connected_peers(b.transport) == ("a",)
            )
        )
        assert a.transport.send(node("b", 0), PING)
        assert b.transport.send(node("a", 0), PING)
        await until(lambda: a.received == [("b", 1)] and b.received == [("a", 1)])
        # Adding the same address changes nothing. A new address needs a new connection.
        a.transport.addNode(node("b", ports["b"]))
        assert a.connection_events == ["+b"]
        b.transport.destroy()
        moved = Endpoint(authority, "b", {**ports, "b": ports["z"]}, "a")
        moved.open()
        a.transport.addNode(node("b", ports["z"]))
        await until(
            lambda: (
                connected_peers(moved.transport) == ("a",)
                and connected_peers(a.transport) == ("b",)
            )
        )
        assert a.connection_events[0] == "+b"
        assert a.connection_events[-1] == "+b"
        a.transport.dropNode(node("b", 0))
        assert connected_peers(a.transport) == ()
        assert a.connection_events[-1] == "-b"
        assert not a.transport.send(node("b", 0), PING)
        await until(lambda: moved.connection_events[-1] == "-a")
        await asyncio.sleep(0.5)
        assert connected_peers(a.transport) == (), "a removed member is not redialled"
        a.transport.destroy()
        moved.transport.destroy()

    run(scenario())


def test_connection_from_a_non_member_is_refused(tmp_path: Path, run: Run, free_ports: Ports):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("ab", free_ports(2), strict=True))
        a, b = Endpoint(authority, "a", ports, "b"), Endpoint(authority, "b", ports, "")
        with opened(a, b):
            await until(lambda: b.counters["refused", "not_a_member"] >= 2)
            assert connected_peers(a.transport) == ()
            assert not a.transport.send(node("b", 0), PING)

    run(scenario())


@pytest.mark.slow
def test_unreachable_member_is_redialled_with_backoff(tmp_path: Path, run: Run, free_ports: Ports):
    ceilings_s = [min(tcp.REDIAL_SECONDS * 2**each, tcp.REDIAL_SECONDS_MAX) for each in range(6)]
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("ab", free_ports(2), strict=True))
        a = Endpoint(authority, "a", ports, "b")
        clock = a.transport._clock = mock.Mock(wraps=CLOCK)
        with opened(a):
            await until(lambda: a.counters["refused", "unreachable"] > len(ceilings_s))
            b = Endpoint(authority, "b", ports, "a")
            with opened(b):
                await until(lambda: connected_peers(b.transport) == ("a",))
        timers = (each.args for each in clock.call_later.call_args_list)
        delays_s = [
            seconds for seconds, callback in timers if "_dial_later" in callback.__qualname__
        ]
        for delay_s, ceiling_s in zip(delays_s[: len(ceilings_s)], ceilings_s, strict=True):
            assert ceiling_s / 2 <= delay_s <= ceiling_s

    run(scenario())


@pytest.mark.slow
def test_larger_id_dials_when_the_smaller_cannot_connect(
    tmp_path: Path, run: Run, free_ports: Ports
):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("abx", free_ports(3), strict=True))
        a, b = (
            Endpoint(authority, "a", {**ports, "b": ports["x"]}, "b"),
            Endpoint(authority, "b", ports, "a"),
        )
        with opened(a, b):
            await until(
                lambda: (
                    connected_peers(a.transport) == ("b",)
                    and connected_peers(b.transport) == ("a",)
                )
            )
            assert a.transport.send(node("b", 0), PING)
            await until(lambda: b.received == [("a", 1)])

    run(scenario())


def test_handler_error_is_reported_and_stops_delivery(tmp_path: Path, run: Run, free_ports: Ports):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("ab", free_ports(2), strict=True))
        a, b = Endpoint(authority, "a", ports, "b"), Endpoint(authority, "b", ports, "a")
        with opened(a, b):
            await until(lambda: connected_peers(a.transport) and connected_peers(b.transport))
            for term in (1, 666, 2):
                a.transport.send(node("b", 0), {**PING, "term": term})
            await until(lambda: b.errors)
            assert [str(error) for error in b.errors] == ["a bug"]
            assert b.received == [("a", 1)], "nothing is delivered after the error"

    run(scenario())


@pytest.mark.slow
def test_no_callbacks_run_after_destroy(tmp_path: Path, run: Run, free_ports: Ports):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("ab", free_ports(2), strict=True))
        a, b = Endpoint(authority, "a", ports, "b"), Endpoint(authority, "b", ports, "a")
        a.open()
        b.open()
        await until(lambda: connected_peers(a.transport) and connected_peers(b.transport))
        b.transport.destroy()
        assert b.connection_events == ["+a"]
        await until(lambda: a.connection_events == ["+b", "-b"])
        a.transport.destroy()
        await asyncio.sleep(0.3)
        assert b.received == []

    run(scenario())


@pytest.mark.parametrize("is_mistyped", [False, True])
def test_only_an_outgoing_connection_proves_an_address(tmp_path, run, free_ports, is_mistyped):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("abz", free_ports(3), strict=True))
        a = Endpoint(authority, "a", ports, "b")
        b = Endpoint(authority, "b", ports | {"a": ports["z" if is_mistyped else "a"]}, "a")
        with opened(b, a):
            await until(lambda: connected_peers(b.transport))
            await until(
                lambda: b.transport.probe_address("a") or b.counters["refused", "unreachable"]
            )
            assert b.transport.probe_address("a") != is_mistyped

    run(scenario())


def test_announcement_reaches_the_peer(tmp_path: Path, run: Run, free_ports: Ports):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("ab", free_ports(2), strict=True))
        a = Endpoint(authority, "a", ports, "b")
        b = Endpoint(authority, "b", ports, "a")
        causes: dict[str, str] = {}
        b.transport.on_announcement = causes.__setitem__
        with opened(b, a):
            await until(lambda: connected_peers(a.transport))
            a.transport.announce("shutdown")
            await until(lambda: causes.get("a"))
            assert causes == {"a": "shutdown"}

    run(scenario())
