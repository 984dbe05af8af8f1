"""`up` gives the replicas their own certificates, whatever client the shell is set up for."""

import os

import pytest

from raftalloc.cli.replicas.client_variables import drop_client_variables


@pytest.mark.slow
@pytest.mark.cluster
def test_up_starts_and_restarts_in_the_shell_of_a_client(raftalloc, tmp_path, monkeypatch):
    def as_alice(line):
        monkeypatch.setenv("RAFTALLOC_TLS_CA", "local/certs/ca.pem")
        monkeypatch.setenv("RAFTALLOC_TLS_CERTIFICATE", "local/certs/client-alice.pem")
        monkeypatch.setenv("RAFTALLOC_TLS_KEY", "local/certs/client-alice-key.pem")
        result = raftalloc(*line.split())
        assert result.exit_code == 0, result.output
        return result.stdout

    monkeypatch.chdir(tmp_path)
    try:
        as_alice("up --detach --replicas 1 --any-ports")
        as_alice("certs issue --client alice")
        as_alice("up --restart")
        assert "alice" in as_alice("auth whoami")
    finally:
        as_alice("down")


@pytest.mark.parametrize(
    ("variables", "is_kept"),
    [
        ({"RAFTALLOC_TLS_CERTIFICATE": "{name}.crt"}, True),
        ({"RAFTALLOC_TLS_CERTIFICATE": "n1.pem"}, True),
        ({}, True),
        ({"RAFTALLOC_TLS_CERTIFICATE": "client-alice.pem"}, False),
        ({"RAFTALLOC_TOKEN": "secret"}, False),
    ],
)
def test_only_the_files_of_a_client_are_dropped(monkeypatch, variables, is_kept):
    for name, value in (variables | {"RAFTALLOC_TLS_CA": "bundle.pem"}).items():
        monkeypatch.setenv(name, value)
    drop_client_variables()
    assert ("RAFTALLOC_TLS_CA" in os.environ) == is_kept
