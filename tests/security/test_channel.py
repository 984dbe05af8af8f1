"""In-memory TLS channels, and reloading of their files."""

import logging
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import ConfigError
from raftalloc.security.channel import ChannelError, TlsChannel
from raftalloc.security.contexts import PemReloader, TlsContexts
from raftalloc.security.files import TlsFiles
from raftalloc.security.names import Identity, parse_identity
from tools.support.certificates import Authority

if TYPE_CHECKING:
    from pathlib import Path


def deliver(sender: TlsChannel, receiver: TlsChannel, data: bytes = b"") -> bytes:
    return b"".join(receiver.receive(memoryview(data or sender.take_outgoing())))


def handshake(client: TlsChannel, server: TlsChannel) -> None:
    deliver(client, server, client.start_handshake())
    for _ in range(3):
        if client.is_open and server.is_open:
            return
        deliver(server, client)
        deliver(client, server)


def test_handshake_uses_tls_1_3_and_identifies_both_sides(tmp_path: Path):
    authority = Authority(tmp_path, "g")
    server = TlsContexts(authority.replica("n1")).new_channel(server=True)
    client = TlsContexts(authority.client("alice")).new_channel(server=False)
    handshake(client, server)
    assert client.identity == Identity("g", "replica", "n1")
    assert server.identity == Identity("g", "client", "alice")
    assert client._tls.version() == "TLSv1.3"


@pytest.mark.parametrize("size", [1, 100, 16_384, 16_385, 1 << 20])
def test_data_survives_fragmentation(tmp_path: Path, size: int):
    authority = Authority(tmp_path, "g")
    contexts = TlsContexts(authority.replica("n1"))
    server, client = contexts.new_channel(server=True), contexts.new_channel(server=False)
    handshake(client, server)
    ciphertext = client.encrypt(b"x" * size)
    half = len(ciphertext) // 2 + 1
    received = deliver(client, server, ciphertext[:half]) if ciphertext[:half] else b""
    received += deliver(client, server, ciphertext[half:]) if ciphertext[half:] else b""
    assert received == b"x" * size


def test_altered_ciphertext_is_rejected(tmp_path: Path):
    contexts = TlsContexts(Authority(tmp_path, "g").replica("n1"))
    server, client = contexts.new_channel(server=True), contexts.new_channel(server=False)
    handshake(client, server)
    ciphertext = bytearray(client.encrypt(b"transfer 1"))
    ciphertext[-1] ^= 1
    with pytest.raises(ChannelError) as caught:
        deliver(client, server, bytes(ciphertext))
    assert caught.value.reason == "tls"


def test_server_with_a_client_certificate_is_rejected(tmp_path: Path):
    authority = Authority(tmp_path, "g")
    server = TlsContexts(authority.client("n1")).new_channel(server=True)
    client = TlsContexts(authority.replica("n2")).new_channel(server=False)
    deliver(client, server, client.start_handshake())
    with pytest.raises(ChannelError) as caught:
        deliver(server, client)
    assert caught.value.reason == "bad_certificate"


@pytest.mark.parametrize(
    "uris",
    [
        [],
        ["https://raftalloc/g/replica/n1"],
        ["spiffe://raftalloc/g/admin/n1"],
        ["spiffe://raftalloc/g/replica/"],
        ["spiffe://raftalloc/g/replica/n1/x"],
        ["spiffe://raftalloc/g/replica/n1\n"],
        ["spiffe://raftalloc/../replica/n1"],
        ["spiffe://raftalloc/g/replica/n1", "spiffe://raftalloc/g/replica/n2"],
    ],
)
def test_identity_needs_exactly_one_valid_uri(uris: list[str]):
    assert parse_identity(uris) is None


def test_invalid_files_are_logged_once_and_reloaded_when_fixed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    authority = Authority(tmp_path, "g")
    files = authority.replica("n1")
    reloader, contexts = PemReloader(files), TlsContexts(files)
    before, key = reloader.pem, tmp_path / "n1-key.pem"
    valid_key = key.read_bytes()
    with caplog.at_level(logging.WARNING):
        for content in (None, b"-----BEGIN nothing", Authority(tmp_path / "x", "g").ca.key):
            caplog.clear()
            key.unlink(missing_ok=True)
            if content is not None:
                key.write_bytes(content)
            for _ in range(5):
                assert not reloader.reload()
                contexts.new_channel(server=True)
            assert len(caplog.records) == 2, "one warning per reloader"
    assert reloader.pem == before
    key.write_bytes(valid_key)
    assert not reloader.reload(), "the contents are unchanged"
    authority.reissue("n1")
    assert reloader.reload()
    assert reloader.pem != before
    assert not reloader.reload()


@pytest.mark.parametrize("missing", ["ca.pem", "n1.pem", "n1-key.pem"])
def test_missing_file_is_reported_with_a_remedy(tmp_path: Path, missing: str):
    files = Authority(tmp_path, "g").replica("n1")
    (tmp_path / missing).unlink()
    with pytest.raises(ConfigError, match=rf"{missing}: no such file; create certificates"):
        TlsContexts(files)


def test_non_pem_file_is_reported(tmp_path: Path):
    files = Authority(tmp_path, "g").replica("n1")
    (tmp_path / "ca.pem").write_bytes(b"hello")
    with pytest.raises(ConfigError, match=r"ca.pem: not a valid PEM file"):
        PemReloader(TlsFiles(files.ca, files.certificate, files.key))
