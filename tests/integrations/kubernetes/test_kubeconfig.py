"""Kubeconfigs and CAs that kubectl accepts, against an HTTPS server on the loopback interface."""

import json
import ssl
import subprocess
import threading
from contextlib import aclosing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from raftalloc.cli.replicas.ports import HOST
from raftalloc.errors import ConfigError
from raftalloc.integrations.kubernetes.apiserver.api import Api, ApiError
from tools.support.kubernetes.pki import create_authority, issue

PLUGIN = """#!/bin/sh
echo "$KUBERNETES_EXEC_INFO" | sed 's/}$/, "status": {"token": "from-plugin"}}/'
"""
EXEC = {
    "apiVersion": "client.authentication.k8s.io/v1",
    "command": "./plugin",
    "interactiveMode": "Never",
}


class EchoToken(BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps({"token": self.headers["Authorization"].split()[1]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(autouse=True)
def strict_tls(monkeypatch):
    """Use the default of Python 3.13 on every version."""
    create = ssl.create_default_context

    def create_strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """Start a server, and yield a function that writes the files of KUBECONFIG."""
    issue(tmp_path, "server", create_authority(tmp_path, "ca", key_usage=False), "api.test")
    create_authority(tmp_path, "other-ca")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem", tmp_path / "server-key.pem")
    (home := tmp_path / "home").mkdir()
    (home / "token").write_text("from-file\n")
    (home / "plugin").write_text(PLUGIN)
    (home / "plugin").chmod(0o700)
    (home / "empty").touch()
    monkeypatch.setenv("KUBECONFIG", f"{home}/missing:{home}/empty::{home}/a:{tmp_path}/b")
    monkeypatch.setenv("no_proxy", HOST)

    def write(user, changes=(), context="x"):
        cluster = {
            "server": f"https://{HOST}:{server.server_port}",
            "certificate-authority": "ca.pem",
            "tls-server-name": "api.test",
        }
        first = {
            "current-context": context,
            "clusters": None,
            "users": [{"name": "u", "user": user}],
        }
        second = {
            "current-context": "overridden",
            "clusters": [{"name": "c", "cluster": cluster | dict(changes)}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "users": [{"name": "u", "user": {"token": "overridden"}}],
        }
        (home / "a").write_text(json.dumps(first))
        (tmp_path / "b").write_text(json.dumps(second))

    with ThreadingHTTPServer((HOST, 0), EchoToken) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield write
        server.shutdown()
        thread.join()


async def get():
    async with aclosing(Api()) as api:
        return await api.get("echo")


@pytest.mark.parametrize(
    ("user", "token"),
    [({"token": "a"}, "a"), ({"tokenFile": "token"}, "from-file"), ({"exec": EXEC}, "from-plugin")],
)
def test_merged_files_give_the_same_credentials_as_kubectl(configure, run, program, user, token):
    configure(user)
    expected = subprocess.check_output([program("kubectl"), "get", "--raw", "/echo"])
    assert run(get()) == json.loads(expected) == {"token": token}


@pytest.mark.parametrize(
    "changes",
    [
        {"tls-server-name": ""},
        {"tls-server-name": "b.test"},
        {"certificate-authority": "other-ca.pem"},
    ],
)
def test_the_chain_and_the_name_are_verified(configure, run, changes):
    configure({"token": "a"}, changes)
    with pytest.raises(ApiError, match="CERTIFICATE_VERIFY_FAILED"):
        run(get())


def test_the_proxy_url_is_used(configure, run, free_ports):
    proxy = f"{HOST}:{free_ports(1)[0]}"
    configure({"token": "a"}, {"proxy-url": f"http://{proxy}"})
    with pytest.raises(ApiError, match=proxy):
        run(get())


def test_a_missing_context_is_named(configure):
    configure({"token": "a"}, context="typo")
    with pytest.raises(ConfigError, match="the context 'typo' is not defined"):
        Api()
