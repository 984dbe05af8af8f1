"""`raftalloc apply`, `diff` and `export config`: keep the whole set-up in one file.

`raftalloc.server.setup` is slow to import, so each command imports it when it runs.
"""

import json
import sys
from dataclasses import asdict
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.auth.leftovers import warn_about_removed
from raftalloc.cli.commands.quota.budget_changes import warning_about_budgets
from raftalloc.cli.commands.quota.main import apply_quota_file, diff_quota_file, empty_file_error
from raftalloc.cli.connection import Connection, cluster_command, local_command
from raftalloc.client.stubs.quotas import fetch_defaults
from raftalloc.config import Config, load_config
from raftalloc.config.document import FILE_BYTES_MAX, count_values
from raftalloc.config.syntax import VALUES_MAX
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.client.model.setup import ConfigChange
    from raftalloc.server.setup.plan import Plan

FileArgument = Annotated[Path | None, typer.Argument(metavar="FILE", hidden=True)]
File = Annotated[
    Path | None,
    typer.Option("--file", "--filename", "-f", metavar="FILE", help="A YAML, TOML or JSON file."),
]
All = Annotated[bool, typer.Option("--all", help="Cover every section, not only the quotas.")]
Prune = Annotated[
    bool,
    typer.Option(
        "--prune",
        help="With --all, delete the objects that the file omits, in the sections that it has.",
    ),
]


class Format(StrEnum):
    """The syntax of an export."""

    YAML = "yaml"
    TOML = "toml"


@cluster_command
def diff(
    connection: Connection,
    path: FileArgument = None,
    file: File = None,
    everything: All = False,
    prune: Prune = False,
    exit_code: Annotated[
        bool, typer.Option("--exit-code", help="Exit with 1 if there is a change to make.")
    ] = False,
) -> None:
    """Show the changes that `apply` would make."""
    file = _check_arguments(path, file, everything=everything, prune=prune)
    if everything:
        differs = _diff_setup(connection, file, prune=prune, is_check=exit_code)
    else:
        differs = diff_quota_file(connection, file, is_check=exit_code)
    if differs and exit_code:
        raise typer.Exit(int(output.Exit.FAILURE))


def _diff_setup(connection: Connection, file: Path, *, prune: bool, is_check: bool) -> bool:
    """Print the changes to the whole set-up, and return whether there are any."""
    config = load_config(file, {}, embedded=True)
    if is_check and config.is_empty:
        raise empty_file_error(file)
    plan = compare(connection, config, prune=prune)
    for change in [] if connection.as_json else plan.changes:
        print_change(change)
    _print_notes(plan)
    _summarize(connection, plan, file, "would be made", connection.call(plan.count_omitted))
    return bool(plan.changes)


@cluster_command
def apply(
    connection: Connection,
    path: FileArgument = None,
    file: File = None,
    everything: All = False,
    prune: Prune = False,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Apply a file's quotas or, with --all, its whole set-up.

    The whole file is validated first, and every change is printed. It is safe to
    repeat, also after an interruption. With --all, it asks only on a terminal.
    """
    file = _check_arguments(path, file, everything=everything, prune=prune)
    if not everything:
        return apply_quota_file(connection, file, yes=yes)
    plan = compare(connection, load_config(file, {}, embedded=True), prune=prune)
    omitted = connection.call(plan.count_omitted)  # The changes may end the caller's own access.
    with warning_about_budgets(connection):
        write(connection, plan, confirm=not yes and sys.stdin.isatty())
    warn_about_removed(connection, plan.list_unbound_principals())
    return _summarize(connection, plan, file, "made", omitted)


@cluster_command
def export_config(
    connection: Connection,
    syntax: Annotated[Format, typer.Option("--format", help="File format.")] = Format.YAML,
) -> None:
    """Print the set-up as a file for `apply --all`.

    It has no secrets, discovered or elastic nodes, or unnamed reservations.
    """
    from raftalloc.config.writer import to_toml, to_yaml
    from raftalloc.server.setup.sections import export_setup

    values = connection.call(lambda client: export_setup(client, warn))
    if connection.as_json:
        text = json.dumps(values, indent=2) + "\n"
    else:
        text = to_toml(values) if syntax is Format.TOML else to_yaml(values)
    print(text, end="")
    if len(text.encode()) > FILE_BYTES_MAX or count_values(values) > VALUES_MAX:
        limits = f"{FILE_BYTES_MAX} bytes and {VALUES_MAX} values"
        warn(f"a file can have {limits}; split this one and use `include`")


@local_command
def export_schema(as_json: bool) -> None:  # noqa: ARG001
    """Print the JSON Schema of configuration files, for editors."""
    from raftalloc.server.setup.json_schema import build_json_schema

    print(json.dumps(build_json_schema(), indent=2))


def compare(connection: Connection, config: Config, *, prune: bool = False) -> Plan:
    """Validate a file and compare it with the cluster."""
    from raftalloc.server.setup.plan import Plan
    from raftalloc.server.setup.quotas import quota_defaults

    plan = Plan(config, prune=prune)
    connection.call(plan.compare)
    plan.check_reservations()
    connection.call(plan.check_budgets)
    if not plan.sections:
        plan.notes.append(f"{config.path} has no queue settings, quotas, nodes or other set-up")
    if config.replica_sections:
        names = ", ".join(config.replica_sections)
        plan.notes.append(f"skipped the options in {names}: replicas read them when they start")
    has_defaults = config.quota_defaults and config.quota_defaults.settings
    if has_defaults and quota_defaults(config) != connection.call(
        lambda client: fetch_defaults(client.quotas)
    ):
        plan.notes.append(
            f"policies.quotas was applied only to the quotas in this file ({len(config.quotas)}); for "
            "other quotas, apply a file that includes both, or add it to the replicas' configuration "
            "and restart them"
        )
    if config.throttling and config.api_rate_limit:
        plan.notes.append(
            "providers registered later get api_rate_limit only from the replicas' configuration"
        )
    return plan


def write(connection: Connection, plan: Plan, *, confirm: bool = False) -> None:
    """Apply a plan, printing each change once it is made. With --json, they go to stderr."""
    connection.call(plan.check_allowed)
    if confirm and plan.changes:
        for change in plan.changes:
            print_change(change, error=True)
        _print_notes(plan)
        typer.confirm("Apply these changes?", err=True, abort=True)

    def report(change: ConfigChange) -> None:
        print_change(change, error=connection.as_json, details=not confirm)

    rejections = connection.call(lambda client: plan.apply(client, report))
    _print_notes(plan)
    for rejection in rejections[:-1]:
        output.show_error(rejection, as_json=False)
    if rejections:
        raise rejections[-1]


def print_change(change: ConfigChange, *, error: bool = False, details: bool = True) -> None:
    output.print_line(change.title, error=error)
    for line in change.details() if details else ():
        output.print_line(f"    {line}", error=error)


def warn(text: str) -> None:
    output.print_line(f"warning: {text}", error=True)


def _print_notes(plan: Plan) -> None:
    while plan.notes:
        warn(plan.notes.pop(0))


def _summarize(connection: Connection, plan: Plan, file: Path, outcome: str, omitted: int) -> None:
    if connection.as_json:
        output.show_json({"changes": list(map(asdict, plan.changes)), "omitted": omitted})
        return
    if plan.changes:
        summary = f"{output.pluralize(len(plan.changes), 'change')} {outcome}"
    else:
        summary = "no changes" if omitted else f"no changes: the cluster already matches {file}"
    output.print_line(summary)
    if omitted:
        objects = output.pluralize(omitted, "object")
        output.print_line(f"{file} omits {objects} that only --prune would delete")


def _check_arguments(
    path: Path | None, file: Path | None, *, everything: bool, prune: bool
) -> Path:
    chosen = path or file
    if chosen is None or (path and file):
        raise InvalidRequest("file", "exactly one is required", "use -f fleet.yaml")
    if prune and not everything:
        raise InvalidRequest("prune", "needs --all", "add --all")
    return Path("/dev/stdin") if str(chosen) == "-" else chosen
