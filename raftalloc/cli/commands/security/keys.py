"""`raftalloc keys`: manage the keys for encryption at rest."""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated

import typer

from raftalloc.audit.archive import UNKNOWN_KEY, archive_key_ids
from raftalloc.cli import output
from raftalloc.cli.arguments import output_file
from raftalloc.cli.commands.cluster.status import fetch_statuses
from raftalloc.cli.connection import Connection, cluster_command, local_command
from raftalloc.cli.key_options import KeyOptions
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.security import key_files
from raftalloc.security.key_sources import read_key_file, refuse_literal_key
from raftalloc.security.keyring import Key, Keyring
from raftalloc.storage.key_usage import key_ids

app = typer.Typer(no_args_is_help=True, help="Manage the keys for encryption at rest.")

KeyFile = Annotated[Path, typer.Argument(metavar="FILE", help="The key file.")]
Paths = Annotated[
    list[Path] | None,
    typer.Argument(metavar="PATH", help="Backups, data directories and archives to check as well."),
]
Offline = Annotated[
    bool, typer.Option("--offline", help="Check only the paths, without contacting a cluster.")
]


@dataclass(frozen=True, slots=True)
class KeyUse:
    """The keys that a replica or a path needs. `error` is set if they are unknown."""

    name: str
    key_ids: tuple[str, ...] = ()
    has_unencrypted_data: bool = False
    error: str = ""


@app.command("generate")
@local_command
def generate(
    as_json: bool,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE", parser=output_file, help="Key file to create. Default: print the key."
        ),
    ] = None,
) -> None:
    """Generate a key for encryption at rest.

    Keep a copy apart from the data: without the key, nothing can be recovered.
    """
    if file is not None:
        _show_new_key(as_json, file, key_files.create_key_file(file), "set encryption.key_file")
    elif as_json:
        key = Key.generate()
        output.show_json({"key_id": key.id, "key": key.export()})
    else:
        typer.echo(Key.generate().export())


@app.command("rotate")
@local_command
def rotate(as_json: bool, file: KeyFile) -> None:
    """Add a new active key to a key file.

    Each replica moves its data to the new key when it is next started.
    """
    _show_new_key(as_json, file, key_files.add_active_key(file), "copy the file to each replica")


@app.command("status")
@cluster_command
def status(
    connection: Connection, keys: KeyOptions, paths: Paths = None, offline: Offline = False
) -> None:
    """Show the keys that each replica, backup and data directory needs.

    Given the keys, also shows which of them are unused. Exits with 1 if a replica
    or path cannot be checked.
    """
    keyring = keys.load()
    uses = _find_uses(connection, paths or [], offline=offline)
    is_complete = not any(use.error for use in uses)
    users = {key: [use.name for use in uses if key in use.key_ids] for key in keyring.ids}
    if connection.as_json:
        configured: list[output.JsonValue] = [
            {"key_id": key, "active": key == keyring.active_id, "used_by": names}
            for key, names in users.items()
        ]
        output.show_json(
            {"complete": is_complete, "data": [asdict(use) for use in uses], "keys": configured}
        )
    else:
        rows = [(use.name, _describe(use)) for use in uses]
        output.print_table(output.table("", ("DATA", "KEYS"), rows))
        for key, names in users.items():
            unused = "unused" if is_complete else "use unknown"
            use = f"used by {', '.join(names)}" if names else unused
            output.print_line(f"key {key}: {use}", note="active" * (key == keyring.active_id))
    if not is_complete:
        raise typer.Exit(int(output.Exit.FAILURE))


@app.command("retire")
@cluster_command
def retire(
    connection: Connection,
    file: KeyFile,
    key_id: Annotated[str, typer.Argument(metavar="KEY_ID", help="ID of the key to remove.")],
    paths: Paths = None,
    offline: Offline = False,
    move_to: Annotated[
        Path | None,
        typer.Option("--move-to", metavar="FILE", help="Keep the key in this file, for backups."),
    ] = None,
    destroy: Annotated[
        bool,
        typer.Option("--destroy", help="Discard the key. Backups made with it become unreadable."),
    ] = False,
) -> None:
    """Remove an old key from a key file.

    Refuses if a replica or one of the paths needs the key or cannot be checked.
    """
    keyring = read_key_file(str(file))
    key = _find_inactive_key(keyring, key_id)
    if destroy == (move_to is not None):
        remedy = "use either --move-to FILE or --destroy"
        raise InvalidRequest("move_to", "older backups may need the key", remedy)
    if move_to is not None and move_to.resolve() == file.resolve():
        raise InvalidRequest("move_to", "is the key file itself", "name another file")
    _require_unused(key, keyring, _find_uses(connection, paths or [], offline=offline))
    if move_to is not None:
        key_files.append_key(move_to, key)
    key_files.remove_key(file, key)
    if connection.as_json:
        output.show_json({"file": str(file), "key_id": key.id, "moved_to": str(move_to or "")})
    else:
        note = f"kept in {move_to}" if move_to else "destroyed"
        output.print_line(f"{file}: retired key {key.id}", note=note)


def _show_new_key(as_json: bool, file: Path, key: Key, next_step: str) -> None:
    if as_json:
        output.show_json({"file": str(file), "key_id": key.id})
    else:
        note = f"back it up, {next_step}, and restart one replica at a time"
        output.print_line(f"{file}: the active key is {key.id}", note=note)


def _find_inactive_key(keyring: Keyring, key_id: str) -> Key:
    refuse_literal_key("KEY_ID", key_id)
    if key_id == keyring.active_id:
        raise InvalidRequest("KEY_ID", f"{key_id} is the active key", "rotate the key first")
    for key in keyring:
        if key.id == key_id:
            return key
    raise InvalidRequest("KEY_ID", "is not in the file", f"its keys are {', '.join(keyring.ids)}")


def _require_unused(key: Key, keyring: Keyring, uses: list[KeyUse]) -> None:
    for use in uses:
        if use.error:
            problem = f"{use.name} may need key {key.id} ({use.error})"
            raise InvalidRequest("KEY_ID", problem, "try again when it can be checked")
    if names := [use.name for use in uses if key.id in use.key_ids]:
        remedy = "restart each replica with the new key first, and replace each backup"
        raise InvalidRequest("KEY_ID", f"key {key.id} is used by {', '.join(names)}", remedy)
    if not any(set(use.key_ids) & set(keyring.ids) for use in uses):
        problem = f"none of its keys is used by {', '.join(use.name for use in uses)}"
        raise InvalidRequest("FILE", problem, "check the cluster that this file belongs to")


def _find_uses(connection: Connection, paths: list[Path], *, offline: bool) -> list[KeyUse]:
    if offline and not paths:
        raise InvalidRequest("offline", "there is nothing to check", "name at least one path")
    stored = [_use(str(path), archive_key_ids(path) or key_ids(path)) for path in paths]
    return stored if offline else [*_replica_uses(connection), *stored]


def _replica_uses(connection: Connection) -> list[KeyUse]:
    """Return one row per member, or one per endpoint if no replica responds."""
    statuses = connection.call(fetch_statuses)
    responses = [each for each in statuses.values() if not isinstance(each, RaftallocError)]
    if not responses:
        return [KeyUse(endpoint, error=str(error)) for endpoint, error in statuses.items()]
    uses = {
        replica.replica_id: KeyUse(
            replica.replica_id, error=str(statuses.get(replica.address, "no response"))
        )
        for response in responses
        if not response.removed or len(responses) == 1
        for replica in response.replicas
    }
    for each in responses:
        name = each.replica_id
        uses[name] = _use(name, {each.encryption_key_id, *each.archive_key_ids})
        if UNKNOWN_KEY in each.archive_key_ids:
            uses[name] = KeyUse(name, error="it has not checked its audit archive yet")
    return [uses[name] for name in sorted(uses)]


def _use(name: str, ids: set[str]) -> KeyUse:
    return KeyUse(name, tuple(sorted(ids - {""})), has_unencrypted_data="" in ids)


def _describe(use: KeyUse) -> str:
    if use.error:
        return f"unknown: {use.error}"
    return ", ".join((*use.key_ids, *["not encrypted"] * use.has_unencrypted_data))
