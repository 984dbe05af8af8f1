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
    "Cluster": {
        "up": Home(
            "up",
            "up",
            "Start a cluster on this machine.",
        ),
        "down": Home("up", "down", "Stop the local cluster, keeping its data."),
        "status": Home("status", "status", "Show the health of the cluster and each replica."),
        "top": Home(
            "top",
            "top",
            "Show a live view of replicas, resources, the queue and quotas.",
        ),
        "demo": Home(
            "demo.command",
            "demo",
            "Start three replicas, let agents work, kill the leader, and account for every grant.",
        ),
        "backup": Home(
            "backup",
            "backup",
            "Back up the state and events of a running cluster to a file.",
        ),
        "restore": Home(
            "backup",
            "restore",
            "Create a new cluster's data directories from a backup.",
        ),
    },
    "Requests": {
        "submit": Home(
            "submit",
            "submit",
            "Request resources from nodes and providers atomically.",
        ),
        "watch": Home(
            "watch",
            "watch",
            "Follow allocations and pending requests until they end.",
        ),
        "explain": Home(
            "explain",
            "explain",
            "Explain why a request is pending, was granted or was rejected.",
        ),
        "what-if": Home(
            "whatif",
            "what_if",
            "Simulate changes on a copy of the current or a past state.",
        ),
        "migrate": Home(
            "migrate",
            "migrate",
            "Move a live allocation to another node.",
        ),
        "rebalance": Home(
            "rebalance",
            "rebalance",
            "Propose migrations that even out node utilization.",
        ),
        "replay": Home(
            "replay",
            "replay",
            "Replay a workload trace and report wait times, rejections and utilization.",
        ),
    },
    "Management": {
        "usage": Home("usage", "app", "Show resource usage and cost reports."),
        "allocation": Home("allocation", "app", "Manage allocations and pending requests."),
        "node": Home("node", "app", "Manage nodes and cluster-wide providers."),
        "quota": Home("quota.main", "app", "Manage quotas and budgets."),
        "queue": Home("queue", "app", "List pending requests and configure scheduling."),
        "reservation": Home("reservation", "app", "Reserve capacity for a future time window."),
        "at": Home("at", "app", "Show the cluster state at a past log index or time."),
        "policy": Home("policy", "app", "Compare scheduling policies on past requests."),
        "events": Home("events", "app", "Read and follow the event log."),
        "admin": Home(
            "admin", "app", "Transfer leadership, take snapshots and upgrade the rules version."
        ),
        "replica": Home("replica", "app", "List, add, remove and replace replicas."),
        "log": Home("log", "app", "Inspect or repair the Raft log of a stopped replica."),
        "certs": Home("certs", "app", "Manage the cluster's CA and TLS certificates."),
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
        refused = Rejected(
            "NOT_CONFIRMED", "not confirmed; nothing was changed", remedy="add --yes"
        )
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
