"""Run one seed, with the process-wide patches that a simulation needs."""

import gc
import logging
import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING
from unittest import mock

import pysyncobj.syncobj

from raftalloc.core.encoding import fingerprints
from raftalloc.core.model import nested
from raftalloc.service import series
from tools.simulation import clock as clocks
from tools.simulation.faults import kinds
from tools.simulation.mutants.registry import apply_mutant
from tools.simulation.real_clients.mutants import MUTANTS as CLIENT_MUTANTS
from tools.simulation.real_clients.world import ClientWorld
from tools.simulation.verdict import Verdict
from tools.simulation.world import FAULT_SECONDS, World

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

OCCURRENCES_AHEAD = 3
"""So few that a series depends on extensions by later leaders."""


def clear_counted_caches() -> None:
    """A hit counts less work than a miss, so entries left by an earlier seed would move pauses."""
    series._first_after.cache_clear()
    nested.encode_nested.cache_clear()
    nested.decode_nested.cache_clear()
    fingerprints._field_keys.cache_clear()
    fingerprints._default_hashes.cache_clear()
    fingerprints._terms.cache_clear()
    fingerprints._hash_string.__self__.clear()


def simulate(
    seed: int,
    allowed: Sequence[str] = kinds.ALL,
    mutant: str = "",
    fault_seconds: float = FAULT_SECONDS,
) -> Verdict:
    """Run one seed, optionally with a mutant."""
    with simulating(), apply_mutant(mutant):
        return World(seed, allowed, fault_seconds).run()


def simulate_real_clients(seed: int, mutant: str = "") -> Verdict:
    """Run one seed of the Python client under faults. With a mutant, only its oracle counts."""
    with simulating():
        if mutant:
            with CLIENT_MUTANTS[mutant].plant():
                verdict = ClientWorld(seed, CLIENT_MUTANTS[mutant].oracle).run()
        else:
            verdict = ClientWorld(seed).run()
        gc.collect()  # The handles of killed processes warn when they are collected.
    return verdict


@contextmanager
def simulating() -> Iterator[None]:
    """Let pysyncobj read the simulated clocks, and silence the log."""
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    clear_counted_caches()
    try:
        with (
            mock.patch.object(pysyncobj.syncobj, "monotonicTime", clocks.current_monotonic),
            mock.patch.object(series, "AHEAD_MAX", OCCURRENCES_AHEAD),
        ):
            yield
    finally:
        logging.disable(level)


def prepare_worker() -> None:
    """Leave Ctrl-C to the parent, and keep the imported modules out of every seed's collection."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()


def run_without_gc(run: Callable[[int], Verdict], seed: int) -> Verdict:
    """Run a seed, and collect garbage only afterwards."""
    gc.disable()
    try:
        return run(seed)
    finally:
        gc.collect()
