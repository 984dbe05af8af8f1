"""Run users' programs, which use only the documented API, and print their results as JSON.

`python -m tests.compat.programs SUBJECT.NAME[=MANAGER_ARGUMENTS]...` uses the raftalloc that is first on
PYTHONPATH. Each subject is a module of this folder. With BESIDE_NEIGHBOUR=1, the programs run beside
`neighbour.py`. See `tests/compat/test_programs.py`.
"""

import asyncio
import json
import signal
import sys
import tempfile
from contextlib import ExitStack, chdir, redirect_stdout
from importlib import import_module

from raftalloc import SyncResourceManager
from tests.compat.programs import neighbour

_TIMEOUT_S = 90


class TimedOut(SystemExit):
    """Ends a program that hangs. Neither `except Exception` nor an event loop swallows it."""


def time_out(*_):
    raise TimedOut


def run(path, arguments="{}"):
    """Return a program's result, or the type of its error."""
    subject, name = path.split(".")
    program = getattr(import_module(f"{__package__}.{subject}"), name)
    options = json.loads(arguments)
    signal.alarm(_TIMEOUT_S)
    try:
        with ExitStack() as stack:
            if statement := getattr(program, "statement", None):
                stack.enter_context(chdir(tempfile.mkdtemp(prefix=name, dir=".")))
                if statement.embedded:
                    options["data_dir"] = "data"
            manager = stack.enter_context(SyncResourceManager(**options))
            if statement and neighbour.is_present():
                stack.enter_context(neighbour.beside(manager, embedded=statement.embedded))
            result = program(manager)
            return asyncio.run(result) if asyncio.iscoroutine(result) else result
    except (Exception, TimedOut) as error:  # noqa: BLE001 - an error is a result to compare
        print(f"{path} raised:", file=sys.stderr)
        sys.excepthook(*sys.exc_info())
        return type(error).__name__
    finally:
        signal.alarm(0)


if __name__ == "__main__":
    signal.signal(signal.SIGALRM, time_out)
    with redirect_stdout(sys.stderr):
        results = [run(*word.split("=", 1)) for word in sys.argv[1:]]
    print(json.dumps(results))
