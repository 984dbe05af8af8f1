"""The virtual loop ends a run that makes no progress in time."""

import asyncio

import pytest

from tools.simulation import loop


@pytest.fixture(autouse=True)
def low_iteration_limit(monkeypatch):
    monkeypatch.setattr(loop, "BUSY_ITERATIONS_MAX", 100)


async def sleep_repeatedly(seconds):
    for _ in range(1000):
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("seconds", [0, 1e-6])
def test_busy_loop_is_a_livelock_even_if_time_advances_slightly(seconds):
    with pytest.raises(loop.Livelock):
        loop.VirtualLoop().run(sleep_repeatedly(seconds))


def test_many_iterations_over_a_long_time_are_no_livelock():
    virtual_loop = loop.VirtualLoop()
    virtual_loop.run(sleep_repeatedly(0.001))
    assert virtual_loop.time() == pytest.approx(loop.START_SECONDS + 1)
