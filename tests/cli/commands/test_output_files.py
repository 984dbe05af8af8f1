"""A command that writes a file does not take `-` for its name."""

from pathlib import Path

import pytest


@pytest.mark.parametrize(
    "line",
    ["backup -", "audit export -", "keys generate -", "invite bob -o -", "replay t --picture -"],
)
def test_a_dash_is_refused(fake_cluster, raftalloc, line):
    result = raftalloc(*line.split())
    assert result.exit_code == 2
    assert "cannot be standard output" in result.stderr
    assert not Path("-").exists()


def test_a_path_to_a_dash_is_a_file(cli):
    cli("backup ./-")
    assert Path("-").stat().st_size
