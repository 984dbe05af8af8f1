"""Entry point and global options of the `raftalloc` command."""

import atexit
import gc
from typing import Annotated

import typer

from raftalloc.base.installation import distribution_name
from raftalloc.cli.output import EXIT_MEANINGS
from raftalloc.cli.registry import HELP_OPTIONS, LazyCommandGroup

_INTRODUCTION = """Allocate CPU, memory, GPUs and API quota to agents.

First steps:
  raftalloc up --detach --register     Start a cluster with this machine in it
  raftalloc run cpu=1 -- echo hello    Run a command while holding one core
  raftalloc ui                         See the cluster in a browser
  raftalloc down                       Stop it
"""
_EXITS = "\n".join(f"{int(code):>5}  {meaning}" for code, meaning in EXIT_MEANINGS.items())

app = typer.Typer(
    name="raftalloc",
    cls=LazyCommandGroup,
    help=_INTRODUCTION,
    epilog=f"Exit codes:\n{_EXITS}\n\nEvery command accepts --json. `raftalloc help COMMAND` lists its options.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": HELP_OPTIONS},
)


def _show_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        typer.echo(f"raftalloc {version(distribution_name())}")
        raise typer.Exit


@app.callback()
def options(
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Declare the global options. This runs once the command has been imported."""
    if not gc.isenabled():
        gc.freeze()
        gc.enable()


def main() -> None:
    """Run the `raftalloc` console script."""
    gc.disable()  # Imports create almost no garbage, so collecting during them only slows startup.
    atexit.register(gc.freeze)  # Skips the interpreter's final scans of the imported modules.
    app()


if __name__ == "__main__":
    main()
