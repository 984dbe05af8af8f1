"""Run a simulation in a child process, whose memory is a copy-on-write copy of the state.

On a large cluster, decoding a copy and rebuilding its indexes takes far longer than the simulation.
"""

from __future__ import annotations

import gc
import os
import pickle
import resource
from time import process_time
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.service.reads.whatif import run_on_copy

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.state.root import State

Result = TypeVar("Result")

SMALL_STATE: Final = 300
"""The number of nodes and pending requests up to which decoding costs less than a process."""


def run_in_child(state: State, task: Callable[[State], Result]) -> Result:
    """Return what `task` makes of a disposable copy of the state, or raise its exception."""
    if state.node_count() + state.pending_count() <= SMALL_STATE:
        return run_on_copy(state, task)
    # Every child would otherwise repeat this work at its first entry.
    resource_index.follow(state)
    state.deadlines.compact()
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.close(reader)
            _send_outcome(writer, state, task)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        reply = pipe.read()
    os.waitpid(child, 0)
    if not reply:
        raise ChildProcessError("the simulation's process ended without a result")
    outcome: Result | Exception = pickle.loads(reply)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def _send_outcome(writer: int, state: State, task: Callable[[State], object]) -> None:
    gc.disable()  # A collection would touch, and so copy, every page.
    try:
        outcome = task(state)
    except Exception as error:  # noqa: BLE001 - the parent raises it
        outcome = error
    with open(writer, "wb") as pipe:
        pipe.write(pickle.dumps(outcome))


def cpu_seconds() -> float:
    """Return the CPU time of this process and its finished children."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return process_time() + children.ru_utime + children.ru_stime
