"""A test run sees neither the user's shell settings nor the user's cluster."""

import os
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import getproxies

import pytest
from rich.console import Console

from raftalloc.cli import connection
from raftalloc.config import clusters, discovery

USER_SETTINGS = {
    "COLUMNS": "50",
    "FORCE_COLOR": "1",
    "LC_ALL": "C",
    "PYTHONUTF8": "0",
    "TZ": "LOCAL-12:45",
    "https_proxy": "http://127.0.0.1:1",
    "RAFTALLOC_ENDPOINTS": "127.0.0.1:1",
}


def test_settings_are_neutral():
    assert "COLUMNS" not in os.environ
    assert getproxies() == {}
    assert time.localtime().tm_gmtoff == 0
    with open(os.devnull, "w") as file:
        assert file.encoding.lower() == "utf-8"
        assert Console(file=file).color_system is None


def test_no_cluster_is_found(tmp_path, monkeypatch):
    assert discovery.find_cluster() is None
    monkeypatch.chdir(tmp_path)
    assert discovery.find_cluster() is None


def test_commands_avoid_the_default_ports():
    endpoints = connection.find_cluster(None, None).endpoints
    assert set(endpoints).isdisjoint(discovery.DEFAULT_ENDPOINTS)


@pytest.mark.slow
def test_quick_tests_above_pass_in_the_directory_of_a_cluster_with_unusual_settings(tmp_path):
    run_file = tmp_path / clusters.LOCAL_DIRECTORY / clusters.RUN_FILE
    run_file.parent.mkdir()
    run_file.write_text("{}")
    environment = os.environ | USER_SETTINGS | {"TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "pytest", Path(__file__)]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
