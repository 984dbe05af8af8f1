"""A fork server: a process that imports modules once, and then forks a child for each request.

It forks twice, and the requester adopts the orphan as a subreaper (see prctl(2)). The child is thus the requester's
own, so waiting, signals, process groups and CPU accounting need no emulation.
"""

import ctypes
import gc
import importlib
import os
import pickle
import signal
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tools.support.forking.child import Request

_PR_SET_CHILD_SUBREAPER = 36
_REQUEST_BYTES_MAX = 1 << 20
_MAIN = f"""
import sys
sys.path.insert(0, {str(Path(__file__).parents[3])!r})
from tools.support.forking.launcher import serve_and_run
serve_and_run(sys.argv[1:])
"""
_adoption_lock = threading.Lock()


class ForkServer:
    """The requester's end of a connection. The server exits when it closes."""

    def __init__(self, connection: socket.socket) -> None:
        self._descriptor = connection.detach()  # It stays open until this process exits.

    @classmethod
    def start(cls, modules: Sequence[str]) -> Self:
        """Start an interpreter that imports `modules`."""
        ours, theirs = connected_pair()
        with theirs:
            actions = [
                (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
                (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            ]
            command = [sys.executable, "-P", "-c", _MAIN, *modules]
            os.posix_spawn(sys.executable, command, os.environ, file_actions=actions)
        return cls(ours)

    def fork(self, request: Request, stdio: Sequence[int]) -> int:
        """Start a child of this process with the given standard streams, and return its PID."""
        with _adopting_orphans(), socket.socket(fileno=os.dup(self._descriptor)) as connection:
            # Each request has its own reply socket, so an interrupted one cannot confuse the next.
            ours, theirs = connected_pair()
            with ours:
                with theirs:
                    socket.send_fds(connection, [pickle.dumps(request)], [theirs.fileno(), *stdio])
                reply = ours.recv(32)
        if not reply:
            raise ChildProcessError(f"cannot fork {request.arguments}; see the captured stderr")
        return int(reply)


def connected_pair() -> tuple[socket.socket, socket.socket]:
    """Return two sockets that keep message boundaries."""
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


def preload(modules: Sequence[str]) -> dict[str, str]:
    """Import the modules, and return the environment variables that they set."""
    before = set(os.environ)
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # A collection in a child would copy every page.
    gc.enable()
    return {name: os.environ[name] for name in os.environ.keys() - before}


def serve(connection: socket.socket) -> Request:
    """Fork for each request. Return only in a child, which is then ready to run the request."""
    # The server shares the requester's process group, but must last as long as the requester.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, _REQUEST_BYTES_MAX, 4)
        if not message:
            os._exit(0)
        if _fork_orphan():
            break
        for descriptor in descriptors:
            os.close(descriptor)
    connection.close()
    reply, *stdio = descriptors
    request: Request = pickle.loads(message)
    request.prepare(stdio)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    os.write(reply, b"%d" % os.getpid())
    os.close(reply)
    return request


def _fork_orphan() -> bool:
    """Return True in a new process once it has been adopted, and False in this one."""
    adopted, notify = os.pipe()
    if intermediate := os.fork():
        os.waitpid(intermediate, 0)
    elif os.fork():
        os._exit(0)
    os.close(notify)
    os.read(adopted, 1)  # The pipe ends when both sides have closed it.
    os.close(adopted)
    return not intermediate


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Be a subreaper only briefly, or the orphans of other children would stay here as zombies."""
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    with _adoption_lock:
        if prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
            raise OSError(ctypes.get_errno(), "cannot become a subreaper")
        try:
            yield
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
