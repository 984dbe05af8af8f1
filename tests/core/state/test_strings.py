"""Interned strings with reference counts."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.state import strings
from raftalloc.core.state.strings import SWEEP_INTERVAL, StringPool

TEXTS = st.sampled_from(["", "a", "b", "c", "d"])


@pytest.fixture(autouse=True, scope="module")
def _sweep_small_pools():
    """Sweep pools of any size."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(strings, "SWEEP_MIN_SIZE", 0)
        yield


class ModelledPool:
    """A string pool beside a model of its reference counts."""

    def __init__(self) -> None:
        self.pool = StringPool()
        self.held = {"": 1}

    def acquire(self, text: str) -> int:
        number = self.pool.acquire(text)
        self.held[text] = self.held.get(text, 0) + 1
        return number

    def change(self, step: tuple[bool, str]) -> tuple[int, int] | None:
        """Acquire or release a string. Return (id, count change), or None if it is not held."""
        acquires, text = step
        if acquires:
            return self.acquire(text), 1
        if self.held.get(text, 0) <= (text == ""):
            return None
        number = self.pool.find(text)
        self.pool.release(number)
        self.held[text] -= 1
        return number, -1

    def check(self) -> None:
        live = {text for text, count in self.held.items() if count}
        assert self.pool.count() == len(live)
        for text in live:
            assert self.pool.text(self.pool.find(text)) == text


@given(st.lists(st.lists(st.tuples(st.booleans(), TEXTS), max_size=12), max_size=12))
def test_string_is_kept_while_referenced(entries):
    model = ModelledPool()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(strings, "SWEEP_INTERVAL", 3)
        for entry in entries:
            for step in entry:
                model.change(step)
                model.check()
            model.pool.sweep()
            model.check()
            restored = StringPool(*model.pool.to_snapshot())
            assert restored.to_snapshot() == model.pool.to_snapshot()
            assert restored.acquire("new") == StringPool(*model.pool.to_snapshot()).acquire("new")


@pytest.mark.slow
@given(st.lists(st.lists(st.tuples(st.booleans(), TEXTS), max_size=12), max_size=12))
def test_batched_changes_equal_single_changes(entries):
    single, batched = ModelledPool(), StringPool()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(strings, "SWEEP_INTERVAL", 3)
        for entry in entries:
            done = [(single.change(step), step[1]) for step in entry]
            changes = [(change, text) for change, text in done if change]
            texts = [text for _, text in changes]  # some of them several times
            acquired = {at: number for at, ((number, delta), _) in enumerate(changes) if delta > 0}
            numbers = batched.acquire_all(texts, np.array(list(acquired), np.int64))
            assert numbers.tolist() == list(acquired.values())
            released = [number for (number, delta), _ in changes if delta < 0]
            batched.release_all(np.array(released, np.int64))
            assert batched.to_snapshot() == single.pool.to_snapshot()
            single.pool.sweep()
            batched.sweep()
            assert batched.to_snapshot() == single.pool.to_snapshot()


def test_quickly_reacquired_string_keeps_its_id():
    pool = StringPool()
    a = pool.acquire("a")
    pool.release(a)
    pool.sweep()
    pool.acquire("b")
    assert pool.acquire("a") == a


def test_most_recently_freed_id_is_reused_first():
    pool = StringPool()
    kept = pool.acquire("kept")
    released = [pool.acquire(f"a{at}") for at in range(2 * SWEEP_INTERVAL)]
    for number in released:
        pool.release(number)
    pool.sweep()
    assert pool.count() == 2
    assert [pool.acquire(text) for text in ("x", "y")] == [released[-1], released[-2]]
    assert pool.text(kept) == "kept"
    assert pool.find("a0") == -1


def test_small_pool_is_not_swept(monkeypatch):
    monkeypatch.setattr(strings, "SWEEP_MIN_SIZE", SWEEP_INTERVAL + 1)
    pool = StringPool()
    released = [pool.acquire(f"a{at}") for at in range(SWEEP_INTERVAL)]
    for number in released:
        pool.release(number)
    pool.sweep()
    assert [pool.acquire(f"a{at}") for at in range(SWEEP_INTERVAL)] == released
    pool.acquire("one more")
    for number in released:
        pool.release(number)
    pool.sweep()
    assert pool.find("a0") == -1


def test_unreferenced_strings_stay_bounded():
    """This holds although each sweep examines only part of the pool."""
    pool = StringPool()
    live = [pool.acquire(f"live{at}") for at in range(20_000)]
    for at in range(100_000):
        pool.release(pool.acquire(f"gone{at}"))
        if at % 500 == 0:
            pool.sweep()
    assert len(pool.to_snapshot()[0]) < 3 * len(live)


def test_empty_string_always_has_id_0():
    pool = StringPool()
    assert pool.acquire("") == 0
    pool.release(0)
    pool.release(0)
    assert pool.text(0) == ""
    assert pool.acquire("a") == 1


def test_excess_release_fails_an_assertion():
    pool = StringPool()
    number = pool.acquire("a")
    pool.release(number)
    with pytest.raises(AssertionError, match="reference count underflow"):
        pool.release(number)


def test_periodic_sweeps_shrink_a_small_pool_and_reuse_its_lowest_ids():
    pool = StringPool()
    ids = [pool.acquire(f"name{number}") for number in range(100)]
    kept = ids.pop(9)
    for string_id in ids:
        pool.release(string_id)
    pool.sweep_periodically()
    texts, *_ = pool.to_snapshot()
    assert len(texts) == kept + 1
    assert pool.text(kept) == "name9"
    assert pool.find("name0") == -1
    assert pool.acquire("new") == 1
