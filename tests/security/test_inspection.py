"""A replica's files are validated as the handshakes do, at startup and on reload."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from raftalloc.client.rpc.channels import ClientCredentials, Untrusted
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import ConfigError
from raftalloc.security.contexts import PemReloader
from raftalloc.security.expiry import DAY_SECONDS
from raftalloc.server.transport.grpc_server import build_server_credentials
from tests.security.external_ca import CLIENT, N1, SERVER, install, issue_ca, issue_leaf
from tools.support.certificates import load_replica, now_s
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from raftalloc.security.files import TlsFiles
    from tests.conftest import Run

ROOT = issue_ca("root", days=1_000)
INTERMEDIATE = issue_ca("intermediate", ROOT)


async def call_over_grpc(server_files: TlsFiles, client_files: TlsFiles) -> None:
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)
    port = server.add_secure_port(
        "127.0.0.1:0", build_server_credentials(PemReloader(server_files))
    )
    await server.start()
    transport = GrpcTransport(f"127.0.0.1:{port}", client_files)
    try:
        await transport.unary(
            "/grpc.health.v1.Health/Check",
            health_pb2.HealthCheckRequest(),
            health_pb2.HealthCheckResponse,
            timeout=WAIT_TIMEOUT_S,
        )
    finally:
        await transport.close()
        await server.stop(None)


@pytest.mark.parametrize(
    ("presented", "trusted"), [("li", "r"), ("lir", "r"), ("lri", "r"), ("l", "i"), ("l", "ri")]
)
def test_every_layout_of_a_chain_works(tmp_path: Path, run: Run, presented: str, trusted: str):
    parts = {"l": issue_leaf(INTERMEDIATE), "i": INTERMEDIATE, "r": ROOT}
    files = install(tmp_path, [parts[n] for n in presented], [parts[n] for n in trusted])
    expiry = {"replica": parts["l"].not_after_s, "ca": INTERMEDIATE.not_after_s}
    assert load_replica(files).expiry_s == expiry
    run(call_over_grpc(files, files))


@pytest.mark.parametrize(
    ("ca_key", "leaf"),
    [
        ("rsa", {"key": "rsa"}),
        ("p521", {"key": "p384"}),
        ("ed25519", {"purposes": ()}),
        ("p256", {"uris": ("spiffe://mesh/ns/a", N1)}),
    ],
)
def test_accepted_certificates_work_over_grpc(
    tmp_path: Path, run: Run, ca_key: str, leaf: dict[str, Any]
):
    ca = issue_ca("ca", key=ca_key)
    files = install(tmp_path, [issue_leaf(ca, **leaf)], [ca])
    load_replica(files)
    run(call_over_grpc(files, files))


REJECTED_BY_SERVERS = [
    ({"key": "ed25519"}, "key of type Ed25519, but needs ECDSA P-256"),
    ({"key": "p521"}, "key of type ECDSA P-521"),
    ({"purposes": (SERVER,)}, "lacks the extended key usage clientAuth"),
    ({"usage": "key_encipherment"}, "lacks the key usage digitalSignature"),
    ({"days": (-2, -1)}, "has expired"),
    ({"days": (1, 2)}, "is not valid before"),
]


def assert_rejected(directory: Path, chain: list, trusted: list, problem: str) -> None:
    """Check that startup rejects the files, and that a running replica keeps its previous ones."""
    running = load_replica(install(directory, [issue_leaf(ROOT)], [ROOT]))
    before = running.pem, running.expiry_s
    files = install(directory, chain, trusted)
    with pytest.raises(ConfigError, match=problem) as caught:
        load_replica(files)
    assert not running.reload(retry=True)
    assert (running.pem, running.expiry_s, running.problem) == (*before, str(caught.value))


@pytest.mark.parametrize(
    ("leaf", "problem"),
    [
        *REJECTED_BY_SERVERS,
        ({"key": "rsa1024"}, "key of type RSA 1024"),
        ({"purposes": (CLIENT,)}, "lacks the extended key usage serverAuth"),
        ({"uris": ()}, "needs a subject alternative name .*URIs found: none"),
        ({"uris": ("spiffe://mesh/g/replica/n1",)}, "URIs found: 'spiffe://mesh/g/replica/n1'"),
        ({"uris": (N1, N1 + "0")}, "several raftalloc URIs"),
        ({"uris": (N1 + "0",)}, f"issued to {N1}0, expected {N1}"),
        ({"uris": ("spiffe://raftalloc/g/client/n1",)}, "issued to .*client/n1, expected"),
    ],
)
def test_an_unmet_requirement_is_reported(tmp_path: Path, leaf: dict[str, Any], problem: str):
    assert_rejected(tmp_path, [issue_leaf(ROOT, **leaf)], [ROOT], problem)


@pytest.mark.parametrize(
    ("root", "intermediate", "problem"),
    [
        ({"days": -1}, {}, "the CA CN=root has expired"),
        ({}, {"days": -1}, "the CA CN=intermediate has expired"),
        ({"key": "ed448"}, {}, "the CA CN=root has a key of type Ed448"),
        ({"path_length": 0}, {}, "fails the TLS handshake: path length"),
        ({}, {"purposes": (SERVER,)}, "fails the TLS handshake: .* certificate purpose"),
    ],
)
def test_an_invalid_issuer_is_reported(
    tmp_path: Path, root: dict[str, Any], intermediate: dict[str, Any], problem: str
):
    top = issue_ca("root", **root)
    middle = issue_ca("intermediate", top, **intermediate)
    assert_rejected(tmp_path, [issue_leaf(middle), middle], [top], problem)


def test_a_broken_chain_is_reported(tmp_path: Path):
    leaf = issue_leaf(INTERMEDIATE)
    assert_rejected(tmp_path, [leaf], [ROOT], "intermediate CA certificate is missing")
    assert_rejected(tmp_path, [leaf, INTERMEDIATE], [issue_ca("root")], "not signed by a CA in")
    assert_rejected(tmp_path, [INTERMEDIATE, leaf], [ROOT], "the replica's own must come first")
    assert_rejected(tmp_path, [replace(leaf, key=ROOT.key)], [INTERMEDIATE], "its matching")


def test_an_encrypted_key_is_rejected_without_a_prompt(tmp_path: Path):
    leaf = issue_leaf(ROOT)
    files = install(tmp_path, [leaf], [ROOT])
    Path(files.key).write_bytes(leaf.key_pem(b"secret"))
    with pytest.raises(ConfigError, match="unencrypted key"):
        load_replica(files)


def test_the_certificate_must_cover_the_host_that_clients_dial(tmp_path: Path):
    files = install(tmp_path, [issue_leaf(ROOT, names=["*.ra.test", "LB.test", "*.com"])], [ROOT])
    for host in ("127.0.0.1", "n1.ra.test", "lb.TEST."):
        load_replica(files, host=host)
    for host in ("10.0.0.9", "ra.test", "a.n1.ra.test", "example.com"):
        with pytest.raises(ConfigError, match=f"not valid for {host}"):
            load_replica(files, host=host)


def test_expiry_concerns_only_the_issuers_in_use(tmp_path: Path):
    now = [now_s()]
    leaf = issue_leaf(INTERMEDIATE, days=(-1, 500))
    files = install(tmp_path, [leaf, INTERMEDIATE], [issue_ca("retired", days=-1), ROOT])
    credentials = load_replica(files, now=lambda: now[0])
    assert (credentials.expiry_warning(), credentials.has_expired) == ("", False)
    now[0] = INTERMEDIATE.not_after_s - 5 * DAY_SECONDS
    assert credentials.expiry_warning().startswith("the CA certificate expires in 5 days")
    now[0] = INTERMEDIATE.not_after_s
    assert credentials.has_expired


def test_a_certificate_from_a_ca_whose_clock_is_ahead_is_adopted_later(tmp_path: Path):
    now = [now_s() - 60]
    credentials = load_replica(install(tmp_path, [issue_leaf(ROOT)], [ROOT]), now=lambda: now[0])
    renewed = issue_leaf(ROOT, days=(0, 200))
    install(tmp_path, [renewed], [ROOT])
    assert not credentials.reload()
    now[0] = now_s()
    assert credentials.reload(retry=True)
    assert (credentials.expiry_s["replica"], credentials.problem) == (renewed.not_after_s, "")


@pytest.mark.parametrize(("leaf", "problem"), REJECTED_BY_SERVERS)
def test_unusable_client_certificate_is_explained_and_not_adopted(
    tmp_path: Path, run: Run, leaf: dict[str, Any], problem: str
):
    server = install(tmp_path, [issue_leaf(ROOT)], [ROOT])
    running = ClientCredentials(install(tmp_path, [issue_leaf(ROOT)], [ROOT], "client"))
    client = install(tmp_path, [issue_leaf(ROOT, **leaf)], [ROOT], "client")
    assert not running.reload()
    assert problem in running.problem
    with pytest.raises(Untrusted, match=problem):
        run(call_over_grpc(server, client))
