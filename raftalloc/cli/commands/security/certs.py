"""`raftalloc certs`: manage the CA and certificates without contacting the cluster."""

import asyncio
import sys
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.connection import local_command
from raftalloc.cli.extras import needs_extra
from raftalloc.cli.local_cluster import DEFAULT_DIRECTORY, LocalCluster
from raftalloc.config import load_config
from raftalloc.core.model.cluster.access import LOCAL
from raftalloc.errors import ConfigError
from raftalloc.security.authority import (
    AUDIT_CAS,
    CA_DAYS,
    LEAF_DAYS,
    CertificateAuthority,
    IssueResult,
)
from raftalloc.security.expiry import DAY_SECONDS, format_date, system_time_s
from raftalloc.security.names import is_host_name, is_ip_address, is_valid_name

if TYPE_CHECKING:
    from raftalloc.config import Config
    from raftalloc.security.certificates import CertificateInfo

DAYS_MAX: Final = 36_500
EXTRA_HOSTS_MAX: Final = 100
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
@local_command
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
    cluster_config = _find_config(config)
    authority = _issuing_authority(cluster_config, directory)
    issued = [authority.init(days=days, force=force)]
    forgotten = authority.remove_old_cas() if forget_old else 0
    saved = authority.ca_path.with_name(AUDIT_CAS)
    if as_json:
        output.show_json(
            {
                "certificates": [
                    _issued_to_json(certificate, cluster_config.cluster_id)
                    for certificate in issued
                ],
                "forgotten": forgotten,
                "audit_ca_file": str(saved) if forgotten else "",
            }
        )
        return
    _print_issued(issued, cluster_config.cluster_id)
    if forgotten:
        output.print_line(f"no longer trusted: {forgotten} older CA{'s' if forgotten > 1 else ''}")
        output.print_line(
            f"saved in {saved}",
            note="keep it: `audit verify --ca` needs it for earlier exports and archive files",
        )


@app.command("issue")
@local_command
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
    san: Annotated[
        list[str] | None,
        typer.Option(
            "--san",
            metavar="HOST",
            help="Add a DNS name or IP address, such as a load balancer's, to the replica"
            " certificates; repeatable. Default: those added to the certificates being replaced.",
        ),
    ] = None,
    days: Days = LEAF_DAYS,
    force: Annotated[bool, typer.Option("--force", help="Replace existing certificates.")] = False,
) -> None:
    """Issue replica and client certificates.

    By default, covers every replica and the local client. Existing certificates
    are replaced only with --force. Exits with 1 if an existing certificate is
    stale.

    The CA is ca.pem and ca-key.pem in the certificate directory. It can be an
    external root or intermediate with an RSA, ECDSA or Ed25519 key.
    """
    cluster_config = _find_config(config)
    authority = _issuing_authority(cluster_config, directory)
    addresses = cluster_config.tls_addresses()
    for name in replica or ():
        cluster_config.replica(name)
    for name in client or ():
        _check_principal(name)
    extra_hosts = _parse_extra_hosts(san or [])
    if extra_hosts and client and not replica:
        raise ConfigError("--san: applies to replica certificates; add --replica or omit --client")
    if replica or client:
        issued = [
            *(
                authority.issue_replica(
                    r, addresses[r], days=days, force=force, extra_hosts=extra_hosts
                )
                for r in replica or ()
            ),
            *(authority.issue_client(name, days=days, force=force) for name in client or ()),
        ]
    else:
        issued = authority.issue_all(addresses, days=days, force=force, extra_hosts=extra_hosts)
    if as_json:
        output.show_json(
            {
                "certificates": [
                    _issued_to_json(certificate, cluster_config.cluster_id)
                    for certificate in issued
                ]
            }
        )
    else:
        _print_issued(issued, cluster_config.cluster_id)
        for name in [each for each in client or () if each != LOCAL and not force]:
            command = f"raftalloc auth bind {name} --role ROLE [--scope QUOTA]"
            output.print_line(f"if {name} has no role yet, run `{command}`", error=True)
    if any(certificate.status == "stale" for certificate in issued):
        raise typer.Exit(int(output.Exit.FAILURE))


@app.command("show")
@local_command
def show(as_json: bool, config: ConfigFile = None, directory: Directory = None) -> None:
    """List certificates with their subjects, expiry dates and serial numbers."""
    now_s = system_time_s()
    authority = _authority(_find_config(config), directory)
    certificates = authority.list_certificates()
    if as_json:
        output.show_json(
            {
                "certificates": [
                    _certificate_to_json(path, certificate) for path, certificate in certificates
                ]
            }
        )
        return
    if not certificates:
        output.print_line(f"no certificates in {authority.directory}", note="raftalloc certs init")
        return
    rows = [
        (
            Path(path).name,
            "CA" if certificate.is_ca else _format_subject(certificate),
            " ".join(certificate.hosts),
            format_date(certificate.not_after_s),
            _format_remaining(certificate.not_after_s - now_s),
            certificate.serial,
        )
        for path, certificate in certificates
    ]
    columns = ("file", "subject", "addresses", "expires", "remaining", "serial")
    table = output.table(str(authority.directory), columns, rows, ("addresses",))
    if sys.stdout.isatty():
        output.print_table(table)
        return
    rich_table = table.to_rich()
    rich_table.columns[-1].no_wrap = True  # A serial number must stay in one piece to be copied.
    output.console().print(rich_table)


@app.command("secrets")
@local_command
def secrets(
    as_json: bool,
    namespace: Annotated[str, typer.Option(help="Namespace of the Secrets.")],
    ca: Annotated[str, typer.Option(metavar="SECRET", help="Holds the CA, or receives a new one.")],
    replicas: Annotated[
        str, typer.Option(metavar="SECRET", help="Receives the replicas' certificates.")
    ],
    config: ConfigFile = None,
    san: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST", help="Add a host to the replica certificates; repeatable."),
    ] = None,
    client: Annotated[
        list[str] | None,
        typer.Option(metavar="SECRET=PRINCIPAL", help="A client certificate; repeatable."),
    ] = None,
    server: Annotated[
        list[str] | None,
        typer.Option(metavar="SECRET=HOST,...", help="An HTTPS certificate; repeatable."),
    ] = None,
    api_service: Annotated[
        str, typer.Option(metavar="NAME", help="Make this APIService trust the CA.")
    ] = "",
) -> None:
    """Issue and renew certificates in Kubernetes Secrets.

    The Helm chart runs this command. The Secrets must exist. It replaces only
    certificates that are missing, damaged, stale or about to expire. It uses
    KUBECONFIG, or else the pod's service account.
    """
    with needs_extra("certs secrets", "kubernetes", "lightkube", "httpx2", "msgspec"):
        from raftalloc.integrations.kubernetes.apiserver.api import Api
        from raftalloc.integrations.kubernetes.credentials import SecretPlan, sync_secrets

    cluster_config = _find_config(config)
    plan = SecretPlan(
        namespace=namespace,
        cluster_id=cluster_config.cluster_id,
        ca_secret=ca,
        replica_secret=replicas,
        replicas=cluster_config.tls_addresses(),
        extra_hosts=_parse_extra_hosts(san or []),
        clients=[(name, _check_principal(value)) for name, value in _split("--client", client)],
        servers=[
            (name, _parse_extra_hosts(value.split(","), "--server"))
            for name, value in _split("--server", server)
        ],
        api_service=api_service,
    )

    async def sync() -> list[IssueResult]:
        async with aclosing(Api()) as api:
            return await sync_secrets(api, plan, system_time_s())

    issued = asyncio.run(sync())
    if as_json:
        records = [_issued_to_json(certificate, plan.cluster_id) for certificate in issued]
        output.show_json({"certificates": list(records)})
    else:
        _print_issued(issued, plan.cluster_id)


def _split(option: str, values: list[str] | None) -> list[tuple[str, str]]:
    """Split each SECRET=VALUE. Raises ConfigError."""
    for text in values or ():
        if "=" not in text:
            raise ConfigError(f"{option} {text!r:.80}: names no Secret; use the form SECRET=VALUE")
    return [text.partition("=")[::2] for text in values or ()]


def _check_principal(name: str) -> str:
    if not is_valid_name(name):
        raise ConfigError(
            f"--client {name!r}: is not a valid name; use up to 64 letters, digits, '.', '-' and '_'"
        )
    return name


def _parse_extra_hosts(hosts: list[str], option: str = "--san") -> list[str]:
    """Validate the hosts given to an option. Raises ConfigError."""
    if len(hosts) > EXTRA_HOSTS_MAX:
        raise ConfigError(f"{option}: has {len(hosts)} values; use at most {EXTRA_HOSTS_MAX}")
    for host in hosts:
        name = host.removeprefix("*.") if host.count(".") > 1 else host
        if not (is_host_name(name) or (is_ip_address(host) and "%" not in host)):
            raise ConfigError(
                f"{option} {host!r:.80}: is not a DNS name or IP address; "
                "use a form such as lb.example.com, *.example.com or 10.0.0.9, without a port"
            )
    return hosts


def _find_config(explicit_path: Path | None) -> Config:
    """Load the configuration from an explicit path or the first default that exists.

    The defaults are the cluster running in ./local, ./cluster.toml and ./local/group.toml.
    """
    if (
        explicit_path is None
        and (cluster := LocalCluster.find(Path(DEFAULT_DIRECTORY))) is not None
    ):
        return cluster.config
    defaults = (Path("cluster.toml"), Path(DEFAULT_DIRECTORY) / "group.toml")
    path = explicit_path or next(
        (candidate for candidate in defaults if candidate.exists()), defaults[0]
    )
    return load_config(path)


def _issuing_authority(config: Config, directory: Path | None) -> CertificateAuthority:
    """Open the CA for issuing certificates.

    Raises:
        ConfigError: A running local cluster with a different ID uses the same directory.
    """
    authority = _authority(config, directory)
    cluster = LocalCluster.find(Path(DEFAULT_DIRECTORY))
    if cluster is None or not cluster.running() or cluster.config.cluster_id == config.cluster_id:
        return authority
    if authority.directory.resolve() == Path(cluster.config.tls.directory).resolve():
        raise ConfigError(
            f"{authority.directory}: holds the certificates of running cluster {cluster.config.cluster_id},"
            f" but {config.path} is for cluster {config.cluster_id}; omit --config or use another --directory"
        )
    return authority


def _authority(config: Config, directory: Path | None) -> CertificateAuthority:
    return CertificateAuthority(
        directory or config.tls.directory, config.cluster_id, system_time_s()
    )


def _issued_to_json(issued: IssueResult, cluster_id: str) -> output.JsonValue:
    record: dict[str, output.JsonValue] = {
        "cluster_id": cluster_id,
        "path": issued.path,
        "what": issued.status,
        "until": format_date(issued.not_after_s),
    }
    return {**record, "why": issued.stale_reason} if issued.stale_reason else record


def _certificate_to_json(path: str, certificate: CertificateInfo) -> output.JsonValue:
    return {
        "path": path,
        "is_ca": certificate.is_ca,
        "role": certificate.identity.role if certificate.identity else "",
        "name": certificate.identity.name if certificate.identity else "",
        "cluster_id": certificate.identity.cluster_id if certificate.identity else "",
        "addresses": [host for host in certificate.hosts if is_ip_address(host)],
        "dns_names": [host for host in certificate.hosts if not is_ip_address(host)],
        "key_type": certificate.key_type,
        "from": format_date(certificate.not_before_s),
        "until": format_date(certificate.not_after_s),
        "serial": certificate.serial,
        "sha256": certificate.fingerprint,
    }


def _print_issued(issued: list[IssueResult], cluster_id: str) -> None:
    for certificate in issued:
        note = f"cluster {cluster_id}, valid until {format_date(certificate.not_after_s)}"
        if certificate.status == "stale":
            note = f"{certificate.stale_reason}; use --force to replace it"
        output.print_line(f"{certificate.status}  {certificate.path}", note=note)


def _format_subject(certificate: CertificateInfo) -> str:
    if certificate.identity is None:
        return certificate.subject
    return f"{certificate.identity.role} {certificate.identity.name} of {certificate.identity.cluster_id}"


def _format_remaining(seconds: int) -> str:
    return f"{seconds // DAY_SECONDS} days" if seconds > 0 else "expired"
