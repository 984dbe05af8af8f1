"""`raftalloc certs`, and the certificates it makes."""

import json
from typing import TYPE_CHECKING, Any

import pytest
from cryptography import x509
from typer.testing import CliRunner

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.errors import ConfigError
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.expiry import DAY_SECONDS
from raftalloc.security.files import TlsFiles
from tests.security.external_ca import Certificate, issue_ca
from tools.support.certificates import load_replica, now_s

if TYPE_CHECKING:
    from pathlib import Path

TOML = """\
[cluster]
id = "agents"
[replicas.n1]
grpc = "10.0.0.1:7001"
raft = "10.0.1.1:7101"
http = "127.0.0.1:7201"
"""
REPLICAS = {"n1": ("10.0.0.1", "10.0.1.1")}


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.toml").write_text(TOML)
    return tmp_path


def certs(*arguments: str, code: int = 0) -> Any:
    result = CliRunner().invoke(app, ["certs", *arguments, "--json"])
    assert result.exit_code == code, result.output
    return json.loads(result.output)


def statuses(response: Any) -> list[str]:
    return [each["what"] for each in response["certificates"]]


def test_init_and_issue_are_idempotent(workdir: Path):
    assert statuses(certs("init")) == ["made"]
    assert statuses(certs("issue")) == ["made", "made"]
    before = {path.name: path.read_bytes() for path in (workdir / "certs").iterdir()}
    assert statuses(certs("init")) == ["kept"]
    assert statuses(certs("issue")) == ["kept", "kept"]
    assert {path.name: path.read_bytes() for path in (workdir / "certs").iterdir()} == before
    assert sorted(before) == [
        "ca-key.pem", "ca.pem", "client-key.pem", "client.pem", "n1-key.pem", "n1.pem",
    ]  # fmt: skip


def test_private_keys_have_mode_600(workdir: Path):
    certs("init")
    certs("issue", "--client", "alice")
    modes = {path.name: path.stat().st_mode & 0o777 for path in (workdir / "certs").iterdir()}
    assert modes == {
        "ca.pem": 0o644, "ca-key.pem": 0o600, "client-alice.pem": 0o644, "client-alice-key.pem": 0o600,
    }  # fmt: skip


def test_show_lists_identities_and_expiry(workdir: Path):
    certs("init", "--days", "100")
    certs("issue", "--days", "10")
    listed = {each["path"].rsplit("/", 1)[1]: each for each in certs("show")["certificates"]}
    assert listed["ca.pem"]["is_ca"]
    assert (listed["n1.pem"]["role"], listed["n1.pem"]["name"]) == ("replica", "n1")
    assert listed["n1.pem"]["addresses"] == ["10.0.0.1", "10.0.1.1"]
    assert (listed["client.pem"]["role"], listed["client.pem"]["name"]) == ("client", "local")
    assert listed["n1.pem"]["until"] < listed["ca.pem"]["until"]
    table = CliRunner().invoke(app, ["certs", "show"])
    assert "replica n1" in table.output
    assert " days" in table.output


def test_stale_certificate_is_replaced_only_with_force(workdir: Path):
    certs("init")
    certs("issue")
    (workdir / "cluster.toml").write_text(TOML.replace("10.0.0.1", "10.0.0.9"))
    response = certs("issue", code=1)
    assert statuses(response) == ["stale", "kept"]
    assert response["certificates"][0]["why"] == "not valid for 10.0.0.9"
    assert statuses(certs("issue", "--replica", "n1", "--force")) == ["made"]
    certs("init", "--force")
    assert statuses(certs("issue")) == ["kept", "kept"]
    assert certs("init", "--forget-old")["forgotten"] == 1
    assert certs("issue", code=1)["certificates"][0]["why"] == "signed by another CA"


def test_without_a_ca_or_its_key_the_remedy_is_named(workdir: Path):
    message = certs("issue", code=2)["error"]["message"]
    assert "raftalloc certs init" in message
    certs("init")
    (workdir / "certs" / "ca-key.pem").unlink()
    assert "restore the CA key" in certs("issue", code=2)["error"]["message"]


@pytest.mark.parametrize("name", ["", "a/b", "../x", "ä", "x" * 65])
def test_invalid_client_name_is_rejected(workdir: Path, name: str):
    certs("init")
    assert "is not a valid name" in certs("issue", "--client", name, code=2)["error"]["message"]


def test_unknown_replica_is_rejected(workdir: Path):
    certs("init")
    assert "replica 'n9' not found" in certs("issue", "--replica", "n9", code=2)["error"]["message"]


def test_local_cluster_renews_expiring_certificates(tmp_path: Path):
    now = now_s()
    CertificateAuthority(tmp_path, "g", now).ensure_valid(REPLICAS)
    later = CertificateAuthority(tmp_path, "g", now + 340 * DAY_SECONDS)
    assert [each.status for each in later.ensure_valid(REPLICAS)] == ["made", "made"]
    assert [each.status for each in later.ensure_valid(REPLICAS)] == ["kept", "kept"]
    much_later = CertificateAuthority(tmp_path, "g", now + 3_640 * DAY_SECONDS)
    assert [each.status for each in much_later.ensure_valid(REPLICAS)] == ["made", "made"]
    assert sum(each.is_ca for _, each in much_later.list_certificates()) == 2


def test_local_cluster_renews_nothing_without_the_ca_key(tmp_path: Path):
    authority = CertificateAuthority(tmp_path, "g", now_s())
    authority.ensure_valid(REPLICAS)
    (tmp_path / "ca-key.pem").unlink()
    assert (
        CertificateAuthority(tmp_path, "g", now_s() + 360 * DAY_SECONDS).ensure_valid(REPLICAS)
        == []
    )


def listed(file: str) -> Any:
    return next(each for each in certs("show")["certificates"] if each["path"].endswith(file))


def test_serial_numbers_are_shown_in_lowercase_hex(workdir: Path):
    certs("init")
    certs("issue")
    number = x509.load_pem_x509_certificate(
        (workdir / "certs/client.pem").read_bytes()
    ).serial_number
    assert listed("client.pem")["serial"] == f"{number:x}"
    assert f"{number:x}" in CliRunner().invoke(app, ["certs", "show"]).output.split()


def test_extra_names_are_added_and_survive_renewal(workdir: Path):
    certs("init")
    certs("issue")
    extras = ("--san", "lb.example.com", "--san", "*.ra.example.com", "--san", "FD00:0::9")
    assert statuses(certs("issue", *extras, code=1)) == ["stale", "kept"]
    certs("issue", "--force", *extras)
    assert statuses(certs("issue", *extras)) == ["kept", "kept"]
    (workdir / "cluster.toml").write_text(TOML.replace("10.0.0.1", "10.0.0.2"))
    certs("issue", "--force")
    assert listed("n1.pem")["addresses"] == ["10.0.0.2", "10.0.1.1", "fd00::9"]
    assert listed("n1.pem")["dns_names"] == ["n1", "lb.example.com", "*.ra.example.com"]
    certs("issue", "--force", "--san", "other.example.com")
    assert listed("n1.pem")["dns_names"] == ["n1", "other.example.com"]
    assert "--replica" in certs("issue", "--client", "a", *extras, code=2)["error"]["message"]


@pytest.mark.parametrize(
    "host", ["", "lb:7001", "a b", "*", "*.com", "a..b", "ä.com", "10.0.0.256", "x" * 64, "a\n"]
)
def test_invalid_extra_name_is_rejected(workdir: Path, host: str):
    certs("init")
    assert "not a DNS name" in certs("issue", "--san", host, code=2)["error"]["message"]


def install_ca(workdir: Path, key_pem: bytes, *bundle: Certificate) -> None:
    (workdir / "certs").mkdir(exist_ok=True)
    (workdir / "certs/ca.pem").write_bytes(b"".join(each.pem for each in bundle))
    (workdir / "certs/ca-key.pem").write_bytes(key_pem)


@pytest.mark.parametrize("key", ["rsa", "p384", "ed25519"])
def test_external_intermediate_issues_chains_that_need_only_the_root(workdir: Path, key: str):
    root = issue_ca("root", key="rsa")
    intermediate = issue_ca("intermediate", root, key=key)
    install_ca(workdir, intermediate.key_pem(), root, intermediate)
    assert statuses(certs("issue")) == ["made", "made"]
    (workdir / "certs/ca.pem").write_bytes(root.pem)
    assert statuses(certs("issue")) == ["kept", "kept"]
    load_replica(TlsFiles.of_client(workdir / "certs", "n1"), "agents", host="10.0.0.1")


def test_unusable_ca_is_rejected_before_anything_is_written(workdir: Path):
    root, expired, ed448 = issue_ca("root"), issue_ca("old", days=-1), issue_ca("e", key="ed448")
    for key_pem, certificate, problem in (
        (expired.key_pem(), root, "is not the key of a CA certificate"),
        (root.key_pem(b"secret"), root, "is encrypted"),
        (root.pem, root, "is not a PEM private key"),
        (expired.key_pem(), expired, "the CA CN=old has expired"),
        (ed448.key_pem(), ed448, "Ed448 keys are not supported"),
    ):
        install_ca(workdir, key_pem, certificate)
        assert problem in certs("issue", code=2)["error"]["message"]
        assert not (workdir / "certs/n1-key.pem").exists()


def test_longest_cluster_id_gets_a_ca(workdir: Path):
    (workdir / "cluster.toml").write_text(TOML.replace("agents", "a" * 64))
    certs("init")
    assert statuses(certs("issue")) == ["made", "made"]


@pytest.fixture
def running(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> LocalCluster:
    """A cluster in ./local, and another cluster's configuration with the same TLS directory."""
    (workdir / "cluster.toml").write_text(TOML + '[tls]\ndirectory = "local/certs"\n')
    cluster = LocalCluster.create(workdir / "local", replicas=1, any_ports=True)
    monkeypatch.setattr(LocalCluster, "find", lambda _: cluster)
    monkeypatch.setattr(cluster, "running", lambda: ["n1"])
    cluster.ensure_certificates()
    return cluster


def test_running_cluster_is_the_default(running: LocalCluster):
    issued = certs("issue", "--force")["certificates"]
    assert {each["cluster_id"] for each in issued} == {"local"}
    assert "replica n1 of local" in CliRunner().invoke(app, ["certs", "show"]).output
    message = CliRunner().invoke(app, ["certs", "issue", "--force"]).output
    assert message.count("cluster local, valid until") == 2
    own = TlsFiles.of_client(running.config.tls.directory, "n1")
    assert load_replica(own, "local").expiry_warning() == ""


def test_running_clusters_certificates_are_protected_from_another_config(
    workdir: Path, running: LocalCluster
):
    before = (workdir / "local" / "certs" / "client.pem").read_bytes()
    for verb in ("init", "issue"):
        message = certs(verb, "--config", "cluster.toml", "--force", code=2)["error"]["message"]
        assert "holds the certificates of running cluster local" in message
    assert (workdir / "local" / "certs" / "client.pem").read_bytes() == before
    certs("init", "--config", "cluster.toml", "--directory", "elsewhere")


def test_client_files_copied_as_issued_get_the_names_to_use(tmp_path: Path):
    for name in ("ca.pem", "client-m2.pem", "client-m2-key.pem"):
        (tmp_path / name).write_text("-----BEGIN ")
    with pytest.raises(ConfigError, match=r"to use client-m2\.pem, rename it to client\.pem"):
        TlsFiles.of_client(tmp_path).read()
