"""A function that `requires` decorates can read its own allocation."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

import raftalloc
from raftalloc import InvalidRequest, SyncAllocation, SyncResourceManager


@pytest.fixture
def requires(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as manager:
        manager.register_node("box", {"cpu": 8}, devices=["A100"] * 2)
        yield manager.requires(gpu=1)


def card():
    return raftalloc.current_allocation().cuda_visible_devices


def test_threads_read_different_cards(requires):
    both_running = threading.Barrier(2)

    @requires
    def work(_):
        both_running.wait()
        assert isinstance(raftalloc.current_allocation(), SyncAllocation)
        return card()

    with ThreadPoolExecutor(2) as pool:
        assert set(pool.map(work, range(2))) == {"0", "1"}


def test_tasks_read_different_cards(run, requires):
    async def scenario():
        both_running = asyncio.Barrier(2)

        @requires
        async def work():
            await both_running.wait()
            await raftalloc.current_allocation().renew()
            return await asyncio.to_thread(card)

        return await asyncio.gather(work(), work())

    assert set(run(scenario())) == {"0", "1"}


def test_inner_call_does_not_hide_the_outer_one(requires):
    assert requires(lambda: (card(), requires(card)(), card()))() == ("0", "1", "0")


def test_lazy_results_read_their_own_cards(requires):
    @requires
    @contextmanager
    def block():
        yield card()

    cards = requires(lambda: (card() for _ in range(2)))
    assert list(zip(cards(), cards(), strict=True)) == [("0", "1")] * 2
    with block() as name:
        assert name == "0"


def test_call_outside_a_function_names_the_remedy(requires):
    requires(card)()
    with pytest.raises(InvalidRequest, match="`requires`"):
        card()


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


def fail():
    raise FrozenError(1)


def test_error_that_refuses_new_attributes_reaches_the_caller(run, requires):
    async def fail_later():
        fail()

    with pytest.raises(FrozenError):
        requires(fail)()
    with pytest.raises(FrozenError):
        run(requires(fail_later)())
    with pytest.raises(FrozenError):
        next(requires(lambda: (fail() for _ in "x"))())
