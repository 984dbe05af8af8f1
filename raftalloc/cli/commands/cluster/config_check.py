"""`raftalloc admin check-config`: refuse a configuration before replicas restart with it."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.cluster.setup import warn
from raftalloc.cli.commands.cluster.status import fetch_statuses
from raftalloc.cli.connection import TIMEOUT_SECONDS, Connection, Timeout, local_command
from raftalloc.cli.replicas.old_releases import describe_old_releases
from raftalloc.cli.replicas.quorum import member_ids
from raftalloc.config.load import load_config, load_connection
from raftalloc.errors import ConfigError, RaftallocError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.config import Config
    from raftalloc.server.setup.plan import Plan

_ADVICE_SECONDS_MAX: Final = 2.0
_FULL_STOP: Final = (
    "stop all replicas, and then start this release. With Helm, upgrade with "
    "`--set maintenance=true --set controller.replicas=0` and delete the replicas' pods; "
    "then undo both settings and delete the pods again"
)


@local_command
def check_config(
    as_json: bool,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The replicas' new configuration.")],
    current: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The configuration that the cluster runs with."),
    ] = None,
    setup: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A set-up file to check as well.")
    ] = None,
    timeout: Timeout = TIMEOUT_SECONDS,
) -> None:
    """Check that the replicas can restart with a new configuration.

    With --current, it must keep every Raft member and every encryption key in use,
    and the replicas must run this release or the previous one.
    If that cluster is down, it must keep every replica of the current file.
    The Helm chart runs this command before an upgrade.
    """
    from raftalloc.server.setup.plan import Plan
    from raftalloc.server.setup.queue import queue_warnings
    from raftalloc.server.wiring.bootstrap import initial_commands

    config = load_config(file)
    initial_commands(config)
    for warning in (*config.warnings, *queue_warnings(config)):
        output.print_line(f"warning: {warning}", error=True)
    plan = Plan(load_config(setup, {}, embedded=True)) if setup else None
    is_compared = current is not None and _compare(config, load_connection(current), plan, timeout)
    if current is None and len(config.replicas) > 1:
        _advise_if_running(config, min(timeout, _ADVICE_SECONDS_MAX))
    if as_json:
        output.show_json({"file": str(file), "compared_with_cluster": is_compared})
    else:
        output.print_line(f"{file} is valid{' for the running cluster' if is_compared else ''}")


def _compare(config: Config, current: Config, plan: Plan | None, timeout: float) -> bool:
    """Raise ConfigError for an unsafe change. Return whether the cluster answered."""
    if config.cluster_id != current.cluster_id:
        raise ConfigError(f"{config.path}: cluster.id cannot change; keep {current.cluster_id}")
    keys = {each.replica_id: config.load_keyring(each.replica_id).ids for each in config.replicas}
    connection = Connection(current.endpoints(), timeout, as_json=False, config=current)
    try:
        members = connection.call(lambda client: client.admin.list_replicas()).members
    except RaftallocError as error:
        # The new configuration may be the repair, so an outage alone must not refuse it.
        warn(f"cannot read the membership, so every current replica counts as a member: {error}")
        warn("without a quorum, a rolling restart cannot finish; restart all replicas together")
        _require_members(config, (each.replica_id for each in current.replicas))
        return False
    statuses = connection.call(fetch_statuses)
    if problem := describe_old_releases(statuses):
        raise ConfigError(f"{problem}. Otherwise, {_FULL_STOP}")
    _require_members(config, (each.replica_id for each in members))
    _warn_of_unadded(config, (each.replica_id for each in members))
    for status in statuses.values():
        if isinstance(status, RaftallocError):
            continue
        key = status.encryption_key_id
        if key and status.replica_id in keys and key not in keys[status.replica_id]:
            raise ConfigError(
                f"{config.path}: encryption: {status.replica_id} is encrypted with key {key}; "
                "keep that key in the key source"
            )
    if plan:
        connection.call(plan.compare)
    return True


def _advise_if_running(config: Config, timeout: float) -> None:
    """Name the replicas still to be added. The file is valid without a cluster or credentials."""
    connection = Connection(config.endpoints(), timeout, as_json=False, config=config)
    try:
        statuses = connection.call(fetch_statuses)
    except RaftallocError, OSError:
        return
    for status in statuses.values():
        if isinstance(status, RaftallocError) or status.cluster_id != config.cluster_id:
            continue
        if status.role == "leader" and status.replicas:
            _warn_of_unadded(config, member_ids(status))
            return


def _warn_of_unadded(config: Config, members: Iterable[str]) -> None:
    for replica_id in sorted({each.replica_id for each in config.replicas} - set(members)):
        warn(f"{replica_id} is not a member yet; once it runs, add it with `raftalloc replica add`")


def _require_members(config: Config, members: Iterable[str]) -> None:
    kept = {each.replica_id for each in config.replicas}
    if omitted := sorted(set(members) - kept, reverse=True):
        commands = " and ".join(f"`raftalloc replica remove {each}`" for each in omitted)
        raise ConfigError(
            f"{config.path}: replicas: the Raft membership still includes {', '.join(omitted)}; "
            f"run {commands} first"
        )
