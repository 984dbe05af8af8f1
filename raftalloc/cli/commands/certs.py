"""`raftalloc certs`: manage the CA and certificate files without contacting the cluster."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.connection import guarded
from raftalloc.cli.local_cluster import DEFAULT_DIRECTORY, LocalGroup
from raftalloc.config import load_config
from raftalloc.errors import ConfigError
from raftalloc.security.authority import CA_DAYS, DAY_SECONDS, END_DAYS, Authority, Issued
from raftalloc.security.names import is_name
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from raftalloc.config import Config
    from raftalloc.security.certificates import Described

DAYS_MAX: Final = 36_500
app = typer.Typer(no_args_is_help=True, help="Manage the cluster's CA and TLS certificates.")

ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="Cluster configuration. Default: that of the cluster running in ./local, else ./cluster.toml.",
    ),
]
Directory = Annotated[
    Path | None,
    typer.Option(
        "--directory",
        "-d",
        metavar="DIR",
        help="Certificate directory. Default: tls.directory in the configuration.",
    ),
]
Days = Annotated[int, typer.Option("--days", min=1, max=DAYS_MAX, help="Validity period in days.")]


@app.command("init")
@guarded
def init(
    as_json: bool,
    config: ConfigFile = None,
    directory: Directory = None,
    days: Days = CA_DAYS,
    force: Annotated[
        bool,
        typer.Option("--force", help="Create a new CA even if one exists. Older CAs stay trusted."),
    ] = False,
    forget_old: Annotated[
        bool, typer.Option("--forget-old", help="Stop trusting all but the newest CA.")
    ] = False,
) -> None:
    """Create a certificate authority (CA) for the cluster if none exists."""
    found = _config(config)
    authority = _issuing(found, directory)
    issued = [authority.init(days=days, force=force)]
    forgotten = authority.forget_old() if forget_old else 0
    if as_json:
        output.show_json(
            {
                "certificates": [_plain(each, found.cluster_id) for each in issued],
                "forgotten": forgotten,
            }
        )
        return
    _say(issued, found.cluster_id)
    if forgotten:
        output.say(f"no longer trusted: {forgotten} older CA{'s' if forgotten > 1 else ''}")


@app.command("issue")
@guarded
def issue(
    as_json: bool,
    config: ConfigFile = None,
    directory: Directory = None,
    replica: Annotated[
        list[str] | None,
        typer.Option(
            "--replica", metavar="ID", help="Issue a certificate for this replica; repeatable."
        ),
    ] = None,
    client: Annotated[
        list[str] | None,
        typer.Option(
            "--client",
            metavar="NAME",
            help="Issue a client certificate for this principal; repeatable.",
        ),
    ] = None,
    days: Days = END_DAYS,
    force: Annotated[bool, typer.Option("--force", help="Replace existing certificates.")] = False,
) -> None:
    """Issue replica and client certificates.

    By default, covers every replica and the local client. Existing certificates
    are replaced only with --force. Exits with 1 if an existing certificate is
    stale.
    """
    found = _config(config)
    authority = _issuing(found, directory)
    addresses = found.tls_addresses()
    for name in replica or ():
        found.replica(name)
    for name in client or ():
        if not is_name(name):
            raise ConfigError(
                f"--client {name!r}: is not a valid name; use up to 64 letters, digits, '.', '-' and '_'"
            )
    if replica or client:
        issued = [
            *(authority.replica(r, addresses[r], days=days, force=force) for r in replica or ()),
            *(authority.client(name, days=days, force=force) for name in client or ()),
        ]
    else:
        issued = authority.everybody(addresses, days=days, force=force)
    if as_json:
        output.show_json({"certificates": [_plain(each, found.cluster_id) for each in issued]})
    else:
        _say(issued, found.cluster_id)
    if any(each.what == "stale" for each in issued):
        raise typer.Exit(int(output.Exit.NO))


@app.command("show")
@guarded
def show(as_json: bool, config: ConfigFile = None, directory: Directory = None) -> None:
    """List certificates with their subjects and expiry dates."""
    now_s = _now_s()
    authority = _authority(_config(config), directory)
    found = authority.show()
    if as_json:
        output.show_json({"certificates": [_described(path, each) for path, each in found]})
        return
    if not found:
        output.say(f"no certificates in {authority.directory}", note="raftalloc certs init")
        return
    rows = [
        (
            Path(path).name,
            "CA" if each.is_ca else _whose(each),
            " ".join(each.addresses),
            _day(each.until_s),
            _left(each.until_s - now_s),
        )
        for path, each in found
    ]
    output.console().print(
        output.table(
            str(authority.directory), ("file", "subject", "addresses", "expires", "remaining"), rows
        )
    )


def _config(given: Path | None) -> Config:
    """Load the configuration from an explicit path or the first default that exists.

    The defaults are the cluster running in ./local, ./cluster.toml and ./local/group.toml.
    """
    if given is None and (group := LocalGroup.find(Path(DEFAULT_DIRECTORY))) is not None:
        return group.config
    usual = (Path("cluster.toml"), Path(DEFAULT_DIRECTORY) / "group.toml")
    path = given or next((each for each in usual if each.exists()), usual[0])
    return load_config(path)


def _issuing(config: Config, directory: Path | None) -> Authority:
    """Open the CA for issuing certificates.

    Raises:
        ConfigError: A running local cluster with a different ID uses the same directory.
    """
    authority = _authority(config, directory)
    group = LocalGroup.find(Path(DEFAULT_DIRECTORY))
    if group is None or not group.running() or group.config.cluster_id == config.cluster_id:
        return authority
    if authority.directory.resolve() == Path(group.config.tls.directory).resolve():
        raise ConfigError(
            f"{authority.directory}: holds the certificates of running cluster {group.config.cluster_id},"
            f" but {config.path} is for cluster {config.cluster_id}; omit --config or use another --directory"
        )
    return authority


def _authority(config: Config, directory: Path | None) -> Authority:
    return Authority(directory or config.tls.directory, config.cluster_id, _now_s())


def _now_s() -> int:
    return SystemClock().wall_ms() // 1000


def _plain(issued: Issued, cluster_id: str) -> output.Plain:
    made: dict[str, output.Plain] = {
        "cluster_id": cluster_id,
        "path": issued.path,
        "what": issued.what,
        "until": _day(issued.until_s),
    }
    return {**made, "why": issued.why} if issued.why else made


def _described(path: str, each: Described) -> output.Plain:
    return {
        "path": path,
        "is_ca": each.is_ca,
        "role": each.identity.role if each.identity else "",
        "name": each.identity.name if each.identity else "",
        "cluster_id": each.identity.cluster_id if each.identity else "",
        "addresses": list(each.addresses),
        "from": _day(each.from_s),
        "until": _day(each.until_s),
        "serial": each.serial,
        "sha256": each.fingerprint,
    }


def _say(issued: list[Issued], cluster_id: str) -> None:
    for each in issued:
        note = f"cluster {cluster_id}, valid until {_day(each.until_s)}"
        if each.what == "stale":
            note = f"{each.why}; use --force to replace it"
        output.say(f"{each.what}  {each.path}", note=note)


def _whose(each: Described) -> str:
    if each.identity is None:
        return each.subject
    return f"{each.identity.role} {each.identity.name} of {each.identity.cluster_id}"


def _day(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _left(seconds: int) -> str:
    return f"{seconds // DAY_SECONDS} days" if seconds > 0 else "expired"
