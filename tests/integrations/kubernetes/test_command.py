"""Errors that stop `raftalloc kubernetes` before it starts."""

import json
import sys

import pytest
from typer.testing import CliRunner

from raftalloc.cli.main import app
from raftalloc.cli.replicas.ports import HOST, free_ports


def invoke(tmp_path, text, *arguments):
    path = tmp_path / "kubeconfig"
    path.write_text(text)
    endpoint = f"{HOST}:{free_ports(1)[0]}"
    words = ["kubernetes", "--kubeconfig", str(path), "--endpoint", endpoint, *arguments]
    result = CliRunner().invoke(app, words, env={"COLUMNS": "400"})
    assert isinstance(result.exception, SystemExit), result.exception
    return result.output


@pytest.fixture(autouse=True)
def keep_logging(monkeypatch):
    monkeypatch.setattr("raftalloc.telemetry.logs.configure", lambda *_: None)


@pytest.mark.parametrize("text", ["", "[]", "{}", "token: 's3cret", '{"users": ["s3cret"]}'])
def test_a_bad_kubeconfig_is_named_but_not_quoted(tmp_path, text):
    output = invoke(tmp_path, text)
    assert "--kubeconfig" in output
    assert "s3cret" not in output


def test_an_unreachable_api_server_is_named(tmp_path):
    server = f"https://{HOST}:{free_ports(1)[0]}"
    config = {
        "clusters": [{"name": "c", "cluster": {"server": server}}],
        "users": [{"name": "u", "user": {"token": "t"}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    assert server in invoke(tmp_path, json.dumps(config))


@pytest.mark.parametrize("address", ["7400", f"{HOST}:70000"])
def test_a_bad_address_is_named(tmp_path, address):
    assert "--http" in invoke(tmp_path, "", "--http", address)


def test_a_missing_extra_is_named(tmp_path, monkeypatch):
    monkeypatch.delitem(
        sys.modules, "raftalloc.integrations.kubernetes.apiserver.api", raising=False
    )
    monkeypatch.setitem(sys.modules, "lightkube", None)
    assert "raftalloc[kubernetes]" in invoke(tmp_path, "")


@pytest.mark.parametrize("amount", ["8", "cpu=-1", "cpus=lots", "api_quota=5"])
def test_a_bad_headroom_is_named(tmp_path, amount):
    assert "headroom" in invoke(tmp_path, "", "--headroom", amount)
