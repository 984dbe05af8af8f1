"""Command registry. A command's module is imported only when it runs, to keep startup fast.

`raftalloc --help` and shell completion use the summaries here. Each must equal the first line of
the command's own help; tests/cli/test_help.py checks this.
"""

from __future__ import annotations

from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_group

from raftalloc.cli import output
from raftalloc.errors import InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class Home(NamedTuple):
    """A command's module in `commands`, its attribute name there, and its help summary."""

    module: str
    name: str
    says: str


PANELS: Final[Mapping[str, Mapping[str, Home]]] = {
    "The group": {
        "up": Home(
            "up",
            "up",
            "Start a group of replicas on this machine, and show how it is until Ctrl-C ends it.",
        ),
        "down": Home("up", "down", "End the group that `raftalloc up` started; its data stays."),
        "status": Home("status", "status", "Show how every replica is, and the group as a whole."),
        "top": Home(
            "top",
            "top",
            "Watch replicas, resources, queue and quotas live, until Ctrl-C. --json: one look a line.",
        ),
        "demo": Home(
            "demo.command",
            "demo",
            "Start three replicas, let agents work, kill the leader, and account for every grant.",
        ),
        "backup": Home(
            "backup",
            "backup",
            "Write state and events of the group, as of now, into one file, while it goes on.",
        ),
        "restore": Home(
            "backup",
            "restore",
            "Make the data directories of a new group from a backup. Nothing of it may run, nor its directories exist.",
        ),
    },
    "Requests": {
        "submit": Home(
            "submit",
            "submit",
            "Ask for resources, on nodes and providers at once: granted whole, queued, or refused with the reason.",
        ),
        "watch": Home(
            "watch",
            "watch",
            "Follow allocations and waiting requests until they have ended. --json: one event a line.",
        ),
        "explain": Home(
            "explain",
            "explain",
            "Say why a request waits, was granted or was refused, or what would become of one. Changes nothing.",
        ),
        "what-if": Home(
            "whatif",
            "what_if",
            "Try steps on a copy of the state, as it is or was, and show what comes of them. Changes nothing.",
        ),
        "migrate": Home(
            "migrate",
            "migrate",
            "Give a live allocation another place: the replacement first, then the old one ends.",
        ),
        "rebalance": Home(
            "rebalance",
            "rebalance",
            "Propose moves that would even out how full the nodes are: each with what it gains. Moves nothing unasked.",
        ),
        "replay": Home(
            "replay",
            "replay",
            "Replay a recorded workload, and report waits, refusals and utilisation (docs/traces.md).",
        ),
    },
    "What there is": {
        "usage": Home(
            "usage", "app", "What is used, of the fleet or of a quota: `usage`, `usage QUOTA`."
        ),
        "allocation": Home("allocation", "app", "What is granted and what waits."),
        "node": Home("node", "app", "Machines and cluster-wide providers."),
        "quota": Home("quota.main", "app", "What agent types may hold at once."),
        "queue": Home("queue", "app", "How waiting requests are served, and who waits."),
        "reservation": Home("reservation", "app", "Capacity held for a window in the future."),
        "at": Home("at", "app", "What there was at an index, or at a time."),
        "policy": Home("policy", "app", "How else the log could have gone."),
        "events": Home("events", "app", "The allocation event log."),
        "admin": Home("admin", "app", "The replicas themselves."),
        "replica": Home("replica", "app", "The members of the group."),
        "log": Home("log", "app", "The Raft log of a replica that is stopped."),
        "certs": Home("certs", "app", "The CA and the certificates of a group."),
    },
}
_HOMES: Final = {name: home for panel in PANELS.values() for name, home in panel.items()}


class Commands(TyperGroup):
    """Root command group that imports a command only when it is invoked.

    Commands and contexts are typed as `Any` because the Click version is internal to Typer.
    """

    def __init__(self, **given: Any) -> None:
        """Register placeholders, which suffice for --help, completion and spelling hints."""
        listed = {
            name: TyperCommand(name, help=home.says, rich_help_panel=panel)
            for panel, homes in PANELS.items()
            for name, home in homes.items()
        }
        super().__init__(**{**given, "commands": listed})

    def resolve_command(self, context: Any, args: list[str]) -> Any:
        """Resolve a name, replacing its placeholder with the real command."""
        name, found, rest = super().resolve_command(context, args)
        return name, load(name) if name and found else found, rest

    def parse_args(self, context: Any, args: list[str]) -> Any:
        """Parse the arguments, noting first whether errors should be printed as JSON."""
        context.obj = "--json" in args
        with complaining(as_json=context.obj):
            return super().parse_args(context, args)

    def invoke(self, context: Any) -> Any:
        """Run the command and report usage errors."""
        with complaining(as_json=context.obj):
            return super().invoke(context)


@contextmanager
def complaining(*, as_json: bool) -> Iterator[None]:
    """Tidy usage errors, and print them and aborted prompts as JSON if `as_json` is set."""
    try:
        yield
    except typer.Abort:
        if not as_json:
            raise
        refused = Rejected("NOT_CONFIRMED", "nobody said yes; nothing is done", remedy="add --yes")
        output.show_error(refused, as_json=True)
        raise typer.Exit(int(output.Exit.NO)) from None
    except Exception as error:
        plainly(error)
        problem = getattr(error, "format_message", None)
        if problem is None or not as_json:
            raise
        field = str(getattr(getattr(error, "param", None), "name", None) or "")
        place = getattr(error, "ctx", None)
        remedy = f"see {place.command_path} --help" if place else ""
        output.show_error(InvalidRequest(field, problem(), remedy), as_json=True)
        raise typer.Exit(int(output.Exit.USAGE)) from None


def plainly(error: Exception) -> None:
    """Remove the validation library's prefix from a usage error, in place."""
    message = getattr(error, "message", None)
    if isinstance(message, str):
        # Checked above.
        error.message = message.removeprefix("Value error, ")  # type: ignore[attr-defined]


def load(name: str) -> Any:
    """Import and return a command."""
    home = _HOMES[name]
    found = getattr(import_module(f"{__package__}.commands.{home.module}"), home.name)
    holder = typer.Typer()
    if isinstance(found, typer.Typer):
        holder.add_typer(found, name=name)
    else:
        holder.command(name)(found)
    return get_group(holder).commands[name]


def load_all() -> dict[str, Any]:
    """Import every command and return them by name."""
    return {name: load(name) for name in _HOMES}
