"""Give a forked process the state of a new interpreter, and run its program."""

import io
import os
import runpy
import signal
import sys
import types
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Request:
    """A process to start. Its `arguments` begin with `-m`, `-c` or the path of a script."""

    arguments: list[str]
    environment: dict[str, str]
    directory: str
    process_group: int | None = None
    new_session: bool = False
    default_signals: Sequence[int] = ()

    def prepare(self, stdio: Sequence[int]) -> None:
        """Set up this process."""
        for target, descriptor in enumerate(stdio):
            os.dup2(descriptor, target)
            os.close(descriptor)
        _reopen_streams()
        os.chdir(self.directory)
        os.environ.clear()
        os.environ.update(self.environment)
        if self.new_session:
            os.setsid()
        if self.process_group is not None:
            os.setpgid(0, self.process_group)
        for number in self.default_signals:
            _reset_signal(number)

    def run(self) -> None:
        """Run the program as `__main__`. The interpreter then exits in the usual way."""
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        match self.arguments:
            case ["-m", module, *arguments]:
                sys.argv = ["-m", *arguments]
                sys.path[0] = os.getcwd()
                sys.modules.pop(module, None)  # runpy warns if it has been imported.
                runpy._run_module_as_main(module)
            case ["-c", source, *arguments]:
                sys.argv = ["-c", *arguments]
                sys.path[0] = ""
                exec(source, vars(main))
            case [script, *_]:
                sys.argv = self.arguments
                sys.path[0] = str(Path(script).resolve().parent)
                main.__file__ = os.path.abspath(script)
                exec(compile(Path(script).read_bytes(), main.__file__, "exec"), vars(main))


def _reset_signal(number: int) -> None:
    """Install the handler that Python chooses if it inherits the default one."""
    if number == signal.SIGINT:
        signal.signal(number, signal.default_int_handler)
    elif number not in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)


def _reopen_streams() -> None:
    """Replace the stream objects, which remember whether the server's were seekable or terminals."""
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        raw = io.FileIO(descriptor, "w" if descriptor else "r", closefd=False)
        raw.name = f"<{name}>"
        is_unbuffered = isinstance(old.buffer, io.FileIO)
        new = io.TextIOWrapper(
            raw if is_unbuffered else type(old.buffer)(raw),
            old.encoding,
            old.errors,
            newline="\n",
            line_buffering=not old.write_through and (name == "stderr" or raw.isatty()),
            write_through=old.write_through,
        )
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
