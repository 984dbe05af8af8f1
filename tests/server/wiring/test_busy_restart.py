"""A replica that restarts with many clients accepts them once it knows a leader."""

import asyncio
import math

import pytest

from raftalloc.server.wiring.busy_restart import SESSIONS_MIN, WAIT_SECONDS_MAX, wait_for_leader


class Restart:
    """A restarting replica and its clock."""

    def __init__(self, sessions_count, elected_at, stopped_at):
        self.sessions_count = sessions_count
        self.knows_leader = False
        self.stop = asyncio.Event()
        self._elected_at = elected_at
        self._stopped_at = stopped_at
        self._now = 0

    def monotonic(self):
        return self._now

    async def sleep(self, seconds):
        self._now += seconds
        self.knows_leader = self._now >= self._elected_at
        if self._now >= self._stopped_at:
            self.stop.set()


@pytest.mark.parametrize(
    ("sessions", "elected_at", "stopped_at", "listens_at"),
    [
        pytest.param(SESSIONS_MIN - 1, 2, math.inf, 0, id="few clients"),
        pytest.param(SESSIONS_MIN, 2, math.inf, 2, id="election"),
        pytest.param(SESSIONS_MIN, math.inf, math.inf, WAIT_SECONDS_MAX, id="no quorum"),
        pytest.param(SESSIONS_MIN, math.inf, 1, 1, id="shutdown"),
    ],
)
def test_wait_for_a_leader_is_bounded(run, sessions, elected_at, stopped_at, listens_at):
    restart = Restart(sessions, elected_at, stopped_at)
    run(wait_for_leader(restart, restart, restart.stop))
    assert restart.monotonic() == pytest.approx(listens_at, abs=0.1)
