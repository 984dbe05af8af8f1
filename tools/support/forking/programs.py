"""The command lines that are forked, and the modules that are imported for each.

On Linux, tests fork replicas, workers and `raftalloc` commands from servers that have already imported the
package. Each replica has its own hash seed. Use `subprocess`, asyncio or `LocalCluster` as usual:

    from tools.support.forking.programs import PYTHON, RAFTALLOC, python_with

    subprocess.run([*RAFTALLOC, "status"])
    subprocess.run([*PYTHON, "-c", source])  # the client is already imported
    subprocess.run([*python_with("openai"), "agent.py"])

A forked process is a real child of its caller, but `/proc` shows the server's command line and environment. A
forked replica has one extra child, which forks its workers.

A call that a fork cannot reproduce, such as one that changes `PYTHONPATH`, gets a new interpreter. So do the
test files in `_FRESH_INTERPRETER_PATHS`. `tests/conftest.py` has that list, and the list of tests whose
children load the compiled kernel.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

WORKER_MODULES = (
    "raftalloc.storage.process",
    "raftalloc.server.worker.main",
    "raftalloc.server.worker.rollups",
)
REPLICA_MODULES = ("raftalloc.server.main", *WORKER_MODULES)
_CLIENT_MODULES = ("raftalloc.client.client", "raftalloc.client.rpc.transport")
_COMMAND_MODULES = (
    *_CLIENT_MODULES,
    "raftalloc.cli.main",
    "raftalloc.cli.connection",
    "raftalloc.config.load",
    "aiohttp.web",
    "rich.table",
)
_CONSOLE_SCRIPT = str(Path(sys.executable).with_name("raftalloc"))
_OPTION = "-Xforked="  # An interpreter ignores unknown -X options.


def python_with(*modules: str) -> tuple[str, str]:
    """Return a replacement for `sys.executable` that is forked with `modules` already imported."""
    return sys.executable, _OPTION + ",".join(modules)


PYTHON = python_with(*_CLIENT_MODULES, "raftalloc.manager.managers")
"""For a program that uses the client: `subprocess.run([*PYTHON, "-c", source])`."""
RAFTALLOC = (sys.executable, "-m", "raftalloc.cli.main")
"""For a command: `subprocess.run([*RAFTALLOC, "status"])`."""


class Program(NamedTuple):
    """The interpreter's arguments, and the choice of a fork server."""

    arguments: list[str]
    modules: tuple[str, ...]
    replica_id: str = ""
    """Each replica has its own server and so its own hash seed, which exposes divergence."""


def recognize(command: Sequence[str]) -> Program | None:
    """Return the program of a command line, or None if it is not to be forked."""
    executable, *arguments = command
    if executable == _CONSOLE_SCRIPT:
        return Program(list(command), _COMMAND_MODULES)
    return _python_program(arguments) if executable == sys.executable else None


def _python_program(arguments: list[str]) -> Program | None:
    match arguments:
        case ["-m", "raftalloc.server.start", *_, "--replica", replica_id]:
            return Program(arguments, REPLICA_MODULES, replica_id)
        case ["-m", "raftalloc.cli.main" | "raftalloc.cli.card_reporter", *_]:
            return Program(arguments, _COMMAND_MODULES)
        case ["-c", "from raftalloc.cli.main import main; main()", *_]:
            return Program(arguments, _COMMAND_MODULES)
        case ["-m", module, *_] if module in WORKER_MODULES:
            return Program(arguments, WORKER_MODULES)
        case [option, first, *_] if option.startswith(_OPTION):
            has_other_options = first.startswith("-") and first not in ("-c", "-m")
            if not has_other_options:
                return Program(arguments[1:], tuple(option.removeprefix(_OPTION).split(",")))
    return None
