"""Make `subprocess`, asyncio and `os.posix_spawn` fork the programs that `programs` lists.

Importing is most of the cost of a short-lived child. A request that a fork cannot reproduce starts a new interpreter,
as does every request outside Linux.
"""

import inspect
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

import raftalloc
from tools.support.forking.child import Request
from tools.support.forking.programs import REPLICA_MODULES, Program, recognize
from tools.support.forking.server import ForkServer, connected_pair, preload, serve

_STARTUP_VARIABLE = re.compile(r"PYTHON|LD_|LC_|LANG$|TZ$|TMPDIR$|GRPC_|SSL_|OTEL_|NUMBA_|MALLOC_")
"""The loader, the interpreter or an import reads these, so setting them after a fork is too late."""
_INHERITED_STATUS = re.compile(r"^(?:Umask|Uid|Gid|SigIgn|SigBlk|Cpus_allowed):.*", re.MULTILINE)
_UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "uid", "gid", "gids")

_posix_spawn = os.posix_spawn
_execute_child = subprocess.Popen._execute_child


@contextmanager
def forked_children() -> Iterator[None]:
    """Fork children within the block. The servers start on first use, and later blocks share them."""
    with ExitStack() as patches:
        if sys.platform == "linux":
            _Launcher(_shared_server).install(patches)
        yield


def serve_and_run(modules: Sequence[str]) -> None:
    """Be a fork server on standard input. Each child returns when its program ends."""
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # As `subprocess` does by default.
    defaults = preload(modules)
    request = serve(socket.socket(fileno=os.dup(0)))
    if tuple(modules) == REPLICA_MODULES:
        os.environ.update(defaults | request.environment)
        request = _fork_worker_server() or request
    os.environ.update(defaults | request.environment)
    request.run()


def _fork_worker_server() -> Request | None:
    """Give a replica a server of its own, because it can adopt only its descendants.

    Return None in the replica, and a request in each of its workers.
    """
    ours, theirs = connected_pair()
    if os.fork() == 0:
        ours.close()
        return serve(theirs)
    theirs.close()
    server = ForkServer(ours)
    _Launcher(lambda _: server).install(ExitStack())
    return None


def _shared_server(program: Program) -> ForkServer:
    return _start_server(program.modules, (program.replica_id, _inherited_state()))


@cache
def _start_server(modules: tuple[str, ...], _key: object) -> ForkServer:
    return ForkServer.start(modules)


def _inherited_state() -> tuple[object, ...]:
    """Return the state that a child gets from its server, which must thus match this thread's."""
    thread = Path("/proc/thread-self")
    return (
        os.getpid(),
        os.nice(0),
        _startup_variables(os.environ),
        (thread / "limits").read_bytes(),
        (thread / "ns/net").readlink(),
        *_INHERITED_STATUS.findall((thread / "status").read_text("utf-8")),
    )


def _startup_variables(environment: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    return frozenset(item for item in environment.items() if _STARTUP_VARIABLE.match(item[0]))


class _Launcher:
    """Translates the standard library's ways of starting a process into requests."""

    def __init__(self, server_for: Callable[[Program], ForkServer]) -> None:
        self._server_for = server_for
        self._variables = _startup_variables(os.environ)

    def install(self, patches: ExitStack) -> None:
        def execute_child(*arguments: Any) -> None:
            options = inspect.signature(_execute_child).bind(*arguments).arguments
            if not self._fork_for_popen(options["self"], options):
                _execute_child(*arguments)

        def posix_spawn(path: str, command: Any, environment: Any, **options: Any) -> int:
            pid = self._fork_for_spawn([path, *command[1:]], environment, options)
            return pid or _posix_spawn(path, command, environment, **options)

        patches.enter_context(mock.patch.object(subprocess.Popen, "_execute_child", execute_child))
        patches.enter_context(mock.patch.object(os, "posix_spawn", posix_spawn))

    def _fork_for_popen(self, process: Any, options: Mapping[str, Any]) -> bool:
        if any(options[name] is not None for name in _UNSUPPORTED_OPTIONS) or options["umask"] >= 0:
            return False
        if options["shell"] or options["pass_fds"] or not options["close_fds"]:
            return False
        names = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        ends = (options["p2cread"], options["c2pwrite"], options["errwrite"])
        process.pid = self._fork(
            options["args"],
            options["env"],
            options["cwd"],
            [inherited if end < 0 else end for inherited, end in enumerate(ends)],
            process_group=None if options["process_group"] < 0 else options["process_group"],
            new_session=options["start_new_session"],
        )
        if process.pid is None:
            return False
        process._child_created = True
        process._close_pipe_fds(*(options[name] for name in names))
        return True

    def _fork_for_spawn(
        self, command: list[str], environment: Any, options: Mapping[str, Any]
    ) -> int | None:
        if options.keys() - {"file_actions", "setpgroup", "setsigdef"} or not recognize(command):
            return None
        stdio = {0: 0, 1: 1, 2: 2}
        with ExitStack() as opened:
            for action in options.get("file_actions", ()):
                match action:
                    case (os.POSIX_SPAWN_OPEN, target, path, flags, mode) if target in stdio:
                        stdio[target] = os.open(path, flags, mode)
                        opened.callback(os.close, stdio[target])
                    case (os.POSIX_SPAWN_DUP2, source, target) if target in stdio:
                        stdio[target] = stdio.get(source, source)
                    case _:
                        return None
            return self._fork(
                command,
                environment,
                None,
                list(stdio.values()),
                process_group=options.get("setpgroup"),
                default_signals=tuple(options.get("setsigdef", ())),
            )

    def _fork(
        self, command: Any, environment: Any, directory: Any, stdio: list[int], **options: Any
    ) -> int | None:
        """Return the PID of a forked child, or None if it needs a new interpreter."""
        if not isinstance(command, list | tuple):
            return None
        program = recognize([os.fsdecode(word) for word in command])
        if program is None:
            return None
        given = os.environ if environment is None else environment
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
        if not self._variables == _startup_variables(variables) == _startup_variables(os.environ):
            return None
        directory = Path(directory or ".").absolute()
        if not directory.is_dir() or _has_other_source(directory):
            return None
        request = Request(program.arguments, variables, str(directory), **options)
        return self._server_for(program).fork(request, stdio)


def _has_other_source(directory: Path) -> bool:
    package = directory / "raftalloc/__init__.py"
    return package.exists() and not package.samefile(raftalloc.__file__)
