"""Command registry. A command's module is imported only when it runs, to keep startup fast.

`raftalloc --help` and shell completion use the summaries here. Each must equal the first line of
the command's own help; tests/cli/test_help.py checks this.
"""

from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command, get_group

from raftalloc.base.installation import require_complete
from raftalloc.cli import aliases, help_page, output
from raftalloc.cli.plain_values import add_shortcuts
from raftalloc.errors import ConfigError, InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping


class CommandSpec(NamedTuple):
    """A command's module in `commands`, its attribute name there, and its help summary."""

    module: str
    name: str
    summary: str


PANELS: Final[Mapping[str, Mapping[str, CommandSpec]]] = {
    "Get started": {
        "up": CommandSpec(
            "cluster.up",
            "up",
            "Start a cluster on this machine.",
        ),
        "status": CommandSpec(
            "cluster.status", "status", "Show the health of the cluster and each replica."
        ),
        "ui": CommandSpec(
            "cluster.ui", "ui", "Serve the web UI and print a link that signs you in."
        ),
        "demo": CommandSpec(
            "demo.command",
            "demo",
            "Run a workload on three replicas, kill the leader, and verify every grant.",
        ),
        "down": CommandSpec("cluster.up", "down", "Stop the local cluster, keeping its data."),
    },
    "Share a cluster": {
        "invite": CommandSpec(
            "join.invite",
            "invite",
            "Write a file with which a user or machine can join the cluster.",
        ),
        "connect": CommandSpec(
            "join.connect", "connect", "Join a cluster with an invitation, and save the connection."
        ),
        "disconnect": CommandSpec(
            "join.connect", "disconnect", "Delete your saved connection and its key."
        ),
    },
    "Use resources": {
        "run": CommandSpec(
            "requests.run", "run", "Run a command while holding resources on this machine."
        ),
        "submit": CommandSpec(
            "requests.submit",
            "submit",
            "Request resources from nodes and providers atomically.",
        ),
        "mcp": CommandSpec(
            "integrations.mcp",
            "mcp",
            "Serve resource tools to a coding agent, over the Model Context Protocol.",
        ),
        "watch": CommandSpec(
            "requests.watch",
            "watch",
            "Follow allocations and pending requests until they end.",
        ),
        "allocation": CommandSpec(
            "requests.allocation", "app", "Manage allocations and pending requests."
        ),
        "queue": CommandSpec(
            "requests.queue", "app", "List pending requests and configure scheduling."
        ),
        "explain": CommandSpec(
            "requests.explain",
            "explain",
            "Explain why a request is pending, was granted or was rejected.",
        ),
    },
    "Set-up": {
        "apply": CommandSpec(
            "cluster.setup", "apply", "Apply a file's quotas or, with --all, its whole set-up."
        ),
        "diff": CommandSpec("cluster.setup", "diff", "Show the changes that `apply` would make."),
        "export": CommandSpec(
            "integrations.export",
            "app",
            "Export the set-up, keep cluster data in PostgreSQL or Redis, or post alerts.",
        ),
        "quota": CommandSpec("quota.main", "app", "Manage quotas and budgets."),
        "limit": CommandSpec("limit.main", "app", "Manage rate limits and circuit breakers."),
        "proxy": CommandSpec(
            "integrations.proxy",
            "proxy",
            "Serve leases, rate limits and budgets over HTTP, for any language.",
        ),
        "reservation": CommandSpec(
            "reservation.main", "app", "Reserve capacity for a future time window."
        ),
        "price": CommandSpec(
            "accounting.price", "app", "Manage the prices of resources and API tokens."
        ),
    },
    "Manage machines": {
        "agent": CommandSpec(
            "fleet.agent", "agent", "Register this machine as a node and send heartbeats."
        ),
        "node": CommandSpec("fleet.node", "app", "Manage nodes and cluster-wide providers."),
        "pool": CommandSpec("pool.main", "app", "Manage shared, dedicated and elastic pools."),
        "migrate": CommandSpec(
            "fleet.migrate",
            "migrate",
            "Move a live allocation to another node.",
        ),
        "rebalance": CommandSpec(
            "fleet.rebalance",
            "rebalance",
            "Propose migrations that even out node utilization.",
        ),
        "autoscale": CommandSpec(
            "integrations.autoscale",
            "autoscale",
            "Create and delete the machines of elastic pools.",
        ),
        "kubernetes": CommandSpec(
            "integrations.kubernetes",
            "kubernetes",
            "Discover Kubernetes nodes and schedule gated pods.",
        ),
        "ungate": CommandSpec(
            "integrations.ungate",
            "ungate",
            "Start the pods and Jobs that wait for an uninstalled controller.",
        ),
    },
    "See usage and history": {
        "top": CommandSpec(
            "cluster.top",
            "top",
            "Show a live view of replicas, resources, the queue and quotas.",
        ),
        "usage": CommandSpec(
            "accounting.usage", "app", "Show resource usage, now or over a period."
        ),
        "analyze": CommandSpec(
            "analyze.main", "app", "Analyze trends, efficiency, bottlenecks, forecasts and costs."
        ),
        "events": CommandSpec("events.main", "app", "Read and follow the event log."),
        "at": CommandSpec(
            "events.at", "app", "Show the cluster state at a past log index or time."
        ),
        "audit": CommandSpec("audit.main", "app", "Read, export and verify the audit trail."),
    },
    "Try a change": {
        "what-if": CommandSpec(
            "simulation.whatif",
            "what_if",
            "Simulate changes on a copy of the current or a past state.",
        ),
        "policy": CommandSpec(
            "simulation.policy", "app", "Compare scheduling policies on past requests."
        ),
        "replay": CommandSpec(
            "simulation.replay.main",
            "replay",
            "Replay a workload trace and report wait times, rejections and utilization.",
        ),
    },
    "Secure the cluster": {
        "auth": CommandSpec("auth.main", "app", "Manage roles, bindings, tokens and revocation."),
        "certs": CommandSpec(
            "security.certs", "app", "Manage the cluster's CA and TLS certificates."
        ),
        "keys": CommandSpec("security.keys", "app", "Manage the keys for encryption at rest."),
    },
    "Operate replicas": {
        "admin": CommandSpec(
            "cluster.admin",
            "app",
            "Transfer leadership, take snapshots, check settings and end recovery.",
        ),
        "replica": CommandSpec("cluster.replica", "app", "List, add, remove and replace replicas."),
        "backup": CommandSpec(
            "cluster.backup",
            "backup",
            "Back up the state, events and usage rollups of a cluster to a compressed file.",
        ),
        "restore": CommandSpec(
            "cluster.backup",
            "restore",
            "Create a new cluster's data directories from a backup or a surviving replica.",
        ),
        "log": CommandSpec(
            "cluster.log", "app", "Inspect or repair the Raft log of a stopped replica."
        ),
    },
}
HELP_OPTIONS: Final = ["-h", "--help"]
_COMMANDS: Final = {name: home for panel in PANELS.values() for name, home in panel.items()}


class LazyCommandGroup(TyperGroup):
    """Root command group that imports a command only when it is invoked.

    Commands and contexts are typed as `Any` because the Click version is internal to Typer.
    """

    def __init__(self, **kwargs: Any) -> None:
        """Register placeholders, which suffice for --help, completion and spelling hints."""
        placeholders = {
            name: TyperCommand(name, help=spec.summary, rich_help_panel=panel)
            for panel, specs in PANELS.items()
            for name, spec in specs.items()
        }
        super().__init__(**{**kwargs, "commands": placeholders})
        help_page.install(self)

    def get_params(self, context: Any) -> Any:
        return _adjust_flags(super().get_params(context))

    def resolve_command(self, context: Any, args: list[str]) -> Any:
        """Resolve a name, replacing its placeholder with the real command."""
        hint = aliases.HINTS.get(args[0].removesuffix("s"))
        if hint and not context.resilient_parsing:
            context.fail(f"No such command {args[0]!r}. {hint}")
        name, command, rest = super().resolve_command(context, args)
        return name, load(name) if name and command else command, rest

    def parse_args(self, context: Any, args: list[str]) -> Any:
        """Expand aliases and parse, noting first whether errors should be printed as JSON."""
        context.obj = aliases.wants_json(args)
        if not context.resilient_parsing:  # Completion must see the words as typed.
            with _report_missing_server(as_json=context.obj):
                args = aliases.expand(args, _COMMANDS, _subcommands)
        with report_usage_errors(as_json=context.obj):
            return super().parse_args(context, args)

    def invoke(self, context: Any) -> Any:
        """Run the command and report usage errors."""
        with report_usage_errors(as_json=context.obj), _report_missing_server(as_json=context.obj):
            return super().invoke(context)


def _subcommands(name: str) -> Collection[str]:
    return getattr(load(name), "commands", ())


@contextmanager
def _report_missing_server(*, as_json: bool) -> Iterator[None]:
    """Under raftalloc-client, replace a failed import with the name of the package to install."""
    try:
        yield
    except ModuleNotFoundError:
        try:
            require_complete("this command")
        except ConfigError as error:
            output.show_error(error, as_json=as_json)
            raise typer.Exit(int(output.Exit.USAGE)) from None
        raise


@contextmanager
def report_usage_errors(*, as_json: bool) -> Iterator[None]:
    """Tidy usage errors, and print them and aborted prompts as JSON if `as_json` is set."""
    try:
        yield
    except typer.Abort:
        if not as_json:
            raise
        rejection = Rejected(
            "NOT_CONFIRMED", "not confirmed; nothing was changed", remedy="add --yes"
        )
        output.show_error(rejection, as_json=True)
        raise typer.Exit(int(output.Exit.FAILURE)) from None
    except Exception as error:
        strip_error_prefix(error)
        problem = getattr(error, "format_message", None)
        if problem is None or not as_json:
            raise
        field = str(getattr(getattr(error, "param", None), "name", None) or "")
        context = getattr(error, "ctx", None)
        remedy = f"see {context.command_path} --help" if context else ""
        output.show_error(InvalidRequest(field, problem(), remedy), as_json=True)
        raise typer.Exit(int(output.Exit.USAGE)) from None


def strip_error_prefix(error: Exception) -> None:
    """Remove the validation library's prefix from a usage error, in place."""
    message = getattr(error, "message", None)
    if isinstance(message, str):
        # Checked above.
        error.message = message.removeprefix("Value error, ")  # type: ignore[attr-defined]


@cache
def load(name: str) -> Any:
    """Import and return a command."""
    spec = _COMMANDS[name]
    command = getattr(import_module(f"{__package__}.commands.{spec.module}"), spec.name)
    parent = typer.Typer()
    if isinstance(command, typer.Typer):
        parent.add_typer(command, name=name)
    else:
        parent.command(name)(command)
    loaded = get_group(parent).commands[name]
    for each in walk(loaded):
        _adjust_flags(each.get_params(typer.Context(each, help_option_names=HELP_OPTIONS)))
        add_shortcuts(each)
        help_page.install(each)
    return loaded


def walk(command: Any) -> Iterator[Any]:
    """Yield a loaded command and all its subcommands."""
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from walk(subcommand)


def build_program(app: typer.Typer) -> Any:
    """Return the Click command of an app that is not under `raftalloc`, with the same style of help."""
    program = get_command(app)
    for each in walk(program):
        help_page.install(each)
    return program


def _adjust_flags(parameters: list[Any]) -> list[Any]:
    for parameter in parameters:
        if getattr(parameter, "is_flag", False) and not parameter.expose_value:
            parameter.default = False  # Typer would import pydantic to convert None.
    return parameters


def load_all() -> dict[str, Any]:
    """Import every command and return them by name."""
    return {name: load(name) for name in _COMMANDS}
