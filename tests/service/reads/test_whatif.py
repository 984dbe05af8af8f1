"""A fork decides as the real log would, without affecting the original state."""

from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core import machine
from raftalloc.core.codec.entries import content_digest, decode_entry
from raftalloc.core.invariants import check
from raftalloc.core.model.commands import CommandEnvelope, Entry, MarkLost, Tick
from raftalloc.core.model.events import Granted
from raftalloc.core.state.root import State
from raftalloc.service.reads import whatif
from raftalloc.service.reads.whatif import PROPOSER, Fork, TooMuch
from tests.core.support.harness import new_state
from tests.marks import campaign
from tests.service.support.fakes import cpu_request, node
from tests.service.support.logged_replicas import log, state_after

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.events import EventRecord

START_MS = 1_000_000


def state_with(*commands: Command, at_ms: int = START_MS) -> State:
    """Return the state after one entry of these commands."""
    state = new_state()
    envelopes = tuple(CommandEnvelope(command) for command in commands)
    machine.apply(state, Entry(at_ms, "r1", envelopes), state.index + 1)
    return state


@pytest.mark.slow
@settings(max_examples=campaign(short=8, long=40), deadline=None)
@given(seed=st.integers(1, 4), share=st.integers(0, 100), now_ms=st.sampled_from((0, 1, 5_000)))
def test_fork_predicts_the_real_outcomes(seed: int, share: int, now_ms: int):
    entries = log(seed)
    forked_at = len(entries) * share // 101
    live = state_after(entries[:forked_at])
    fork = Fork(live, now_ms=live.now_ms + now_ms)
    for data in entries[forked_at:]:
        entry = decode_entry(data)
        fork.now_ms = max(fork.now_ms, entry.at_ms)
        for envelope in entry.envelopes:
            simulated = fork.submit(envelope)
            done = machine.apply(live, Entry(fork.now_ms, PROPOSER, (envelope,)), live.index + 1)
            assert simulated.outcome == done.outcomes[0]
            assert tuple(item for _, _, item in simulated.events) == done.events
    assert content_digest(fork.state) == content_digest(live)
    assert check(fork.state) == []


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_original_state_is_unchanged(seed: int):
    entries = log(seed)
    state = state_after(entries)
    digest = content_digest(state)
    for command in decode_entry(entries[-1]).envelopes:
        fork = Fork(state)
        fork.submit(command)
        fork.advance(3_600_000)
    assert content_digest(state) == digest


def test_advance_fires_each_timer_at_its_deadline():
    state = state_with(
        node(cpu=3), cpu_request("a", duration_ms=10_000), cpu_request("b", duration_ms=4_000)
    )
    fork = Fork(state, now_ms=START_MS + 1_000)
    queued = fork.submit(
        CommandEnvelope(cpu_request("c", cpu=3, wait_ms=60_000, duration_ms=1_000))
    )
    taken = fork.advance(20_000)
    predicted = [(type(item.event).__name__, at_ms - START_MS) for _, at_ms, item in taken.events]
    assert queued.outcome is not None
    assert predicted == [
        ("Ended", 4_000),
        ("Ended", 10_000),
        ("Granted", 10_000),
        ("Ended", 11_000),
    ]
    assert fork.now_ms == START_MS + 21_000
    assert fork.state.now_ms == START_MS + 21_000


@pytest.mark.slow
def test_advance_matches_a_ticking_leader():
    """The ticker proposes a Tick whenever a timer is due."""
    state = state_after(log(4))
    fork, live = Fork(state), Fork(state).state
    taken = fork.advance(7_200_000)
    records: list[EventRecord] = []
    while (due := machine.next_due_ms(live)) and due <= fork.now_ms:
        at_ms = max(due, live.now_ms)
        records += machine.apply(
            live, Entry(at_ms, "r1", (CommandEnvelope(Tick()),)), live.index + 1
        ).events
    assert [item for _, _, item in taken.events] == records


def test_fork_starts_at_the_later_of_cluster_time_and_state_time():
    state = state_with(node())
    assert Fork(state).now_ms == START_MS
    assert Fork(state, now_ms=START_MS - 5).now_ms == START_MS
    assert Fork(state, now_ms=START_MS + 5).now_ms == START_MS + 5


def test_node_loss_can_be_simulated_in_one_step():
    state = state_with(node("n1"), node("n2"))
    fork = Fork(state)
    fork.submit(CommandEnvelope(MarkLost("n1")))
    granted = fork.submit(CommandEnvelope(cpu_request("a")))
    events = [item.event for _, _, item in granted.events]
    assert [event.node_id for event in events if isinstance(event, Granted)] == ["n2"]


def test_simulation_size_is_limited(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(whatif, "ENTRIES_MAX", 20)
    commands = [cpu_request(f"a{n}", duration_ms=1_000 * (n + 1)) for n in range(40)]
    state = state_with(node(), *commands)
    fork = Fork(state)
    fork.advance(15_000)
    with pytest.raises(TooMuch):
        fork.advance(60_000)
    monkeypatch.setattr(whatif, "EVENTS_MAX", 100)
    fork = Fork(state_with(node(cpu=1000)))
    fork.submit(CommandEnvelope(cpu_request("a", count=400)))
    with pytest.raises(TooMuch):
        fork.submit(CommandEnvelope(cpu_request("a")))
