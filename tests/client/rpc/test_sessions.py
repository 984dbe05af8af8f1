"""The pool of idempotency sessions."""

import asyncio

from raftalloc.client.rpc.sessions import IDLE_S_MAX, WINDOW, SessionPool


class FakeCluster:
    """Numbers its sessions from 1, and has a manual clock."""

    def __init__(self) -> None:
        self.opened = 0
        self.now_s = 0.0

    async def open(self) -> int:
        await asyncio.sleep(0)
        self.opened += 1
        return self.opened

    def now(self) -> float:
        return self.now_s


def test_concurrent_callers_share_one_session() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        sessions = SessionPool(cluster.open, cluster.now)
        sequences = await asyncio.gather(*(sessions.acquire(1) for _ in range(50)))
        assert cluster.opened == 1
        assert sorted(sequence_range.first for sequence_range in sequences) == list(range(1, 51))

    asyncio.run(scenario())


def test_call_in_flight_stays_within_the_window() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        sessions = SessionPool(cluster.open, cluster.now)
        stuck = await sessions.acquire(1)
        for _ in range(WINDOW - 1):
            sessions.release(await sessions.acquire(1))
        assert cluster.opened == 1
        beyond = await sessions.acquire(1)
        assert (cluster.opened, beyond.session) == (2, 2)
        sessions.release(stuck)
        assert (await sessions.acquire(1)).session == 1

    asyncio.run(scenario())


def test_idle_session_is_replaced_unless_a_call_is_in_flight() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        sessions = SessionPool(cluster.open, cluster.now)
        sequence_range = await sessions.acquire(1)
        cluster.now_s = IDLE_S_MAX + 1
        assert (await sessions.acquire(1)).session == sequence_range.session
        sessions.release(sequence_range)
        sessions = SessionPool(cluster.open, cluster.now)
        sessions.release(await sessions.acquire(1))
        cluster.now_s += IDLE_S_MAX + 1
        assert (await sessions.acquire(1)).session == 3

    asyncio.run(scenario())


def test_next_caller_retries_a_failed_open() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        failures = [RuntimeError("no leader")]

        async def open_session() -> int:
            if failures:
                raise failures.pop()
            return await cluster.open()

        sessions = SessionPool(open_session, cluster.now)
        both = await asyncio.gather(
            sessions.acquire(1), sessions.acquire(1), return_exceptions=True
        )
        assert isinstance(both[0], RuntimeError)
        assert not isinstance(both[1], BaseException)

    asyncio.run(scenario())
