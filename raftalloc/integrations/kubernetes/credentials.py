"""Keep a cluster's CA and certificates in Kubernetes Secrets.

Each Secret is copied to a private directory, where `CertificateAuthority` checks and renews its
files, and is written back if it changed. A write fails if another process wrote first. The CA is
stored before it signs anything, so a run can be interrupted or repeated at any point.
"""

import re
from base64 import b64decode, b64encode
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from raftalloc.errors import ConfigError
from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.certificates import CertificateAndKey, is_matching_key

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.api import Api
    from raftalloc.security.authority import IssueResult

SECRETS: Final = Resource("api/v1", "secrets")
API_SERVICES: Final = Resource("apis/apiregistration.k8s.io/v1", "apiservices")
_OBJECT_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class SecretPlan:
    """The Secrets to fill.

    Attributes:
        replicas: The hosts of each replica ID. `extra_hosts` are added to all of them.
        clients: (Secret, principal). Each Secret can be mounted as RAFTALLOC_TLS_DIRECTORY.
        servers: (Secret, hosts) of HTTPS servers, stored as tls.crt, tls.key and ca.crt.
        api_service: An APIService whose caBundle follows the CA, or "".
    """

    namespace: str
    cluster_id: str
    ca_secret: str
    replica_secret: str
    replicas: Mapping[str, Sequence[str]]
    extra_hosts: Sequence[str] = ()
    clients: Sequence[tuple[str, str]] = ()
    servers: Sequence[tuple[str, Sequence[str]]] = ()
    api_service: str = ""

    def __post_init__(self) -> None:
        secrets = [self.ca_secret, self.replica_secret]
        secrets += [name for name, _ in (*self.clients, *self.servers)]
        for name in (self.namespace, *secrets, *filter(None, [self.api_service])):
            if not _OBJECT_NAME.fullmatch(name):
                remedy = "use lowercase letters, digits, '-' and '.'"
                raise ConfigError(f"{name!r:.80} is not a Kubernetes name; {remedy}")
        for name in secrets:
            if secrets.count(name) > 1:
                raise ConfigError(f"Secret {name} is named twice; give each certificate its own")


@dataclass(frozen=True, slots=True)
class _Leaf:
    """A certificate that the CA signs.

    Attributes:
        file: The base name of its files in the private directory.
        certificate_entry: The certificate's entry in the Secret. `key_entry` is that of its key.
        issue: Creates the files, or keeps existing ones unless it is called with `force=True`.
    """

    file: str
    certificate_entry: str
    key_entry: str
    issue: Callable[..., IssueResult]


@dataclass(frozen=True, slots=True)
class _Secret:
    name: str
    path: str
    version: str
    data: Mapping[str, bytes]


async def sync_secrets(api: Api, plan: SecretPlan, now_s: int) -> list[IssueResult]:
    """Create or renew the planned certificates. Raises `ConfigError` or `ApiError`."""
    with TemporaryDirectory(prefix="raftalloc-certs-") as directory:
        authority = CertificateAuthority(directory, plan.cluster_id, now_s)
        try:
            return await _Issuer(api, plan, authority).sync()
        except ConfigError as error:
            # Only the CA's files can be at fault, because a damaged leaf is replaced.
            problem = str(error).replace(f"{directory}/", f"Secret {plan.ca_secret}, entry ")
            raise ConfigError(problem) from None


class _Issuer:
    """One run over a plan: the CA first, then the replicas, clients and servers."""

    def __init__(self, api: Api, plan: SecretPlan, authority: CertificateAuthority) -> None:
        self._api = api
        self._plan = plan
        self._authority = authority

    async def sync(self) -> list[IssueResult]:
        plan = self._plan
        authority = self._authority
        results = [await self._sync_ca()]
        issue_replica = partial(authority.issue_replica, extra_hosts=plan.extra_hosts)
        replicas = [
            _Leaf(name, f"{name}.pem", f"{name}-key.pem", partial(issue_replica, name, hosts))
            for name, hosts in plan.replicas.items()
        ]
        results += await self._sync_leaves(plan.replica_secret, "ca.pem", replicas)
        for secret, principal in plan.clients:
            issue = partial(authority.issue_client, principal, file="client")
            leaf = _Leaf("client", "client.pem", "client-key.pem", issue)
            results += await self._sync_leaves(secret, "ca.pem", [leaf])
        for secret, hosts in plan.servers:
            leaf = _Leaf("tls", "tls.crt", "tls.key", partial(authority.issue_server, "tls", hosts))
            results += await self._sync_leaves(secret, "ca.crt", [leaf])
        if plan.api_service:
            change = {"spec": {"caBundle": b64encode(self._file("ca.pem").read_bytes()).decode()}}
            await self._api.patch(API_SERVICES.path(name=plan.api_service), change)
        return results

    async def _sync_ca(self) -> IssueResult:
        """Copy the CA to the directory, or create and store one if its Secret is empty."""
        secret = await self._read(self._plan.ca_secret)
        files = {entry: self._file(entry) for entry in ("ca.pem", "ca-key.pem")}
        if secret.data and "ca.pem" not in secret.data:
            remedy = "store the CA as ca.pem and ca-key.pem, or empty the Secret to get a new one"
            raise ConfigError(f"Secret {secret.name} has no entry ca.pem; {remedy}")
        for entry in files.keys() & secret.data.keys():
            files[entry].write_bytes(secret.data[entry])
        result = self._authority.init()
        if result.status == "made":
            await self._write(secret, {entry: file.read_bytes() for entry, file in files.items()})
        return replace(result, path=f"{secret.name}/ca.pem")

    async def _sync_leaves(
        self, name: str, ca_entry: str, leaves: Sequence[_Leaf]
    ) -> list[IssueResult]:
        """Keep the good certificates in Secret `name`, and issue the missing, damaged or stale ones.

        The CA's certificate is stored beside them as `ca_entry`.
        """
        secret = await self._read(name)
        data = {ca_entry: self._file("ca.pem").read_bytes()}
        results = []
        for leaf in leaves:
            certificate = self._file(f"{leaf.file}.pem")
            key = self._file(f"{leaf.file}-key.pem")
            entries = {leaf.certificate_entry: certificate, leaf.key_entry: key}
            stored = CertificateAndKey(*(secret.data.get(entry, b"") for entry in entries))
            certificate.write_bytes(stored.certificate)
            key.write_bytes(stored.key)
            result = None
            with suppress(ConfigError):  # The certificate is damaged.
                result = leaf.issue() if is_matching_key(stored) else None
            if result is None or result.status == "stale":
                result = leaf.issue(force=True)
            data |= {entry: file.read_bytes() for entry, file in entries.items()}
            results.append(replace(result, path=f"{name}/{leaf.certificate_entry}"))
        await self._write(secret, data)
        return results

    def _file(self, name: str) -> Path:
        return self._authority.directory / name

    async def _read(self, name: str) -> _Secret:
        path = SECRETS.path(self._plan.namespace, name)
        if (body := await self._api.get(path)) is None:
            remedy = f"run: kubectl -n {self._plan.namespace} create secret generic {name}"
            raise ConfigError(f"Secret {name} does not exist; {remedy}")
        data = {entry: b64decode(text or "") for entry, text in body.get("data", {}).items()}
        return _Secret(name, path, body["metadata"]["resourceVersion"], data)

    async def _write(self, secret: _Secret, data: Mapping[str, bytes]) -> None:
        """Store the entries that differ, and keep all others."""
        changed = {
            entry: b64encode(content).decode()
            for entry, content in data.items()
            if secret.data.get(entry) != content
        }
        if changed:
            change = {"metadata": {"resourceVersion": secret.version}, "data": changed}
            await self._api.patch(secret.path, change)
