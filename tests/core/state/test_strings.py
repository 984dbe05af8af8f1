"""Interned texts with reference counts."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.state import strings
from raftalloc.core.state.strings import SWEEP_INTERVAL, StringPool

TEXTS = st.sampled_from(["", "a", "b", "c", "d"])


@pytest.fixture(autouse=True, scope="module")
def _all_may_go():
    """Here a few texts are many."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(strings, "SWEEP_MIN_SIZE", 0)
        yield


class Steps:
    """Names, and what they are to say."""

    def __init__(self) -> None:
        self.names = StringPool()
        self.held = {"": 1}

    def take(self, text: str) -> int:
        """Acquire it."""
        number = self.names.acquire(text)
        self.held[text] = self.held.get(text, 0) + 1
        return number

    def change(self, step: tuple[bool, str]) -> tuple[int, int] | None:
        """Acquire or release a text: the number, and by how much; None where nobody refers to it."""
        takes, text = step
        if takes:
            return self.take(text), 1
        if self.held.get(text, 0) <= (text == ""):
            return None
        number = self.names.find(text)
        self.names.release(number)
        self.held[text] -= 1
        return number, -1

    def agree(self) -> None:
        live = {text for text, count in self.held.items() if count}
        assert self.names.count() == len(live)
        for text in live:
            assert self.names.text(self.names.find(text)) == text


@given(st.lists(st.lists(st.tuples(st.booleans(), TEXTS), max_size=12), max_size=12))
def test_a_text_is_there_as_long_as_somebody_refers_to_it(entries):
    steps = Steps()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(strings, "SWEEP_INTERVAL", 3)
        for entry in entries:
            for step in entry:
                steps.change(step)
                steps.agree()
            steps.names.sweep()
            steps.agree()
            again = StringPool(*steps.names.to_snapshot())
            assert again.to_snapshot() == steps.names.to_snapshot()
            assert again.acquire("new") == StringPool(*steps.names.to_snapshot()).acquire("new")


@given(st.lists(st.lists(st.tuples(st.booleans(), TEXTS), max_size=12), max_size=12))
def test_many_changes_at_once_are_the_same_as_one_by_one(entries):
    alone, together = Steps(), StringPool()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(strings, "SWEEP_INTERVAL", 3)
        for entry in entries:
            done = [(alone.change(step), step[1]) for step in entry]
            changes = [(change, text) for change, text in done if change]
            texts = [text for _, text in changes]  # some of them several times
            taken = {at: number for at, ((number, by), _) in enumerate(changes) if by > 0}
            numbers = together.acquire_all(texts, np.array(list(taken), np.int64))
            assert numbers.tolist() == list(taken.values())
            back = [number for (number, by), _ in changes if by < 0]
            together.release_all(np.array(back, np.int64))
            assert together.to_snapshot() == alone.names.to_snapshot()
            alone.names.sweep()
            together.sweep()
            assert together.to_snapshot() == alone.names.to_snapshot()


def test_a_text_that_comes_again_soon_keeps_its_number():
    names = StringPool()
    a = names.acquire("a")
    names.release(a)
    names.sweep()
    names.acquire("b")
    assert names.acquire("a") == a


def test_numbers_that_nobody_refers_to_are_used_again_the_latest_freed_first():
    names = StringPool()
    kept = names.acquire("kept")
    gone = [names.acquire(f"a{at}") for at in range(2 * SWEEP_INTERVAL)]
    for number in gone:
        names.release(number)
    names.sweep()
    assert names.count() == 2
    assert [names.acquire(text) for text in ("x", "y")] == [gone[-1], gone[-2]]
    assert names.text(kept) == "kept"
    assert names.find("a0") == -1


def test_as_long_as_there_are_few_all_keep_their_numbers(monkeypatch):
    monkeypatch.setattr(strings, "SWEEP_MIN_SIZE", SWEEP_INTERVAL + 1)
    names_ = StringPool()
    gone = [names_.acquire(f"a{at}") for at in range(SWEEP_INTERVAL)]
    for number in gone:
        names_.release(number)
    names_.sweep()
    assert [names_.acquire(f"a{at}") for at in range(SWEEP_INTERVAL)] == gone
    names_.acquire("one more")
    for number in gone:
        names_.release(number)
    names_.sweep()
    assert names_.find("a0") == -1


def test_what_nobody_refers_to_is_never_much():
    """However many come and go: of each pass only a part is looked at."""
    names = StringPool()
    live = [names.acquire(f"live{at}") for at in range(20_000)]
    for at in range(100_000):
        names.release(names.acquire(f"gone{at}"))
        if at % 500 == 0:
            names.sweep()
    assert len(names.to_snapshot()[0]) < 3 * len(live)


def test_the_empty_text_has_number_0_for_ever():
    names = StringPool()
    assert names.acquire("") == 0
    names.release(0)
    names.release(0)
    assert names.text(0) == ""
    assert names.acquire("a") == 1


def test_releasing_more_often_than_acquiring_is_a_bug():
    names = StringPool()
    number = names.acquire("a")
    names.release(number)
    with pytest.raises(AssertionError, match="reference count underflow"):
        names.release(number)
