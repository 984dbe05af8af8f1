"""Run a simulation in a child process, whose memory is a copy-on-write copy of the state.

On a large cluster, decoding a copy and rebuilding its indexes takes far longer than the simulation.
"""

import gc
import os
import resource
import signal
from time import process_time
from typing import TYPE_CHECKING, BinaryIO, Final

import msgpack

from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.server.worker_errors import deserialize_error, serialize_error
from raftalloc.service.reads.whatif import run_on_copy

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.state.root import State

SMALL_STATE: Final = 300
"""The number of nodes and pending requests up to which decoding costs less than a process."""
_PARENT_CHECK_SECONDS: Final = 0.1


def run_in_child(state: State, task: Callable[[State], bytes]) -> bytes:
    """Return what `task` makes of a disposable copy of the state, or raise its error."""
    if state.node_count() + state.pending_count() <= SMALL_STATE:
        return run_on_copy(state, task)
    # Every child would otherwise repeat this work at its first entry.
    resource_index.follow(state)
    state.deadlines.compact()
    parent = os.getpid()
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb") as reader, open(write_fd, "wb") as writer:
        child = os.fork()
        if not child:
            try:
                reader.close()
                _exit_with(parent)
                _send_outcome(writer, state, task)
            finally:
                os._exit(0)
        writer.close()
        reply = reader.read()
    os.waitpid(child, 0)
    if not reply:
        raise ChildProcessError("the simulation's process ended without a result")
    outcome: bytes | tuple[str, object] = msgpack.unpackb(reply)
    if not isinstance(outcome, bytes):
        raise deserialize_error(*outcome)
    return outcome


def _exit_with(parent: int) -> None:
    """End this process soon after its parent, which the replica kills at a query's time limit."""

    def check_parent(*_: object) -> None:
        if os.getppid() != parent:
            os._exit(1)

    signal.signal(signal.SIGALRM, check_parent)
    signal.setitimer(signal.ITIMER_REAL, _PARENT_CHECK_SECONDS, _PARENT_CHECK_SECONDS)


def _send_outcome(writer: BinaryIO, state: State, task: Callable[[State], bytes]) -> None:
    gc.disable()  # A collection would touch, and so copy, every page.
    try:
        outcome: object = task(state)
    except Exception as error:  # noqa: BLE001 - the parent raises it
        outcome = serialize_error(error)
    writer.write(msgpack.packb(outcome))
    writer.flush()


def cpu_seconds() -> float:
    """Return the CPU time of this process and its finished children."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return process_time() + children.ru_utime + children.ru_stime
