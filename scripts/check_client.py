"""Test an installed raftalloc-client against a running cluster: check_client.py INVITATION CONFIG."""

import json
import os
import subprocess
import sys
import sysconfig
import tempfile
import warnings
from importlib.metadata import version
from pathlib import Path

import raftalloc
from raftalloc.cli.registry import PANELS, load

MEGABYTES_MAX = 80
SERVER_COMMANDS = {
    *("audit", "autoscale", "backup", "certs", "demo", "export", "invite", "keys", "kubernetes"),
    *("log", "proxy", "replay", "restore", "ui", "ungate"),
}
READS = (
    "status",
    "node list",
    "allocation list",
    "queue list",
    "quota list",
    "usage",
    "events read",
)


def check_imports():
    for name in raftalloc.__all__:
        getattr(raftalloc, name)
    for name in {name for panel in PANELS.values() for name in panel} - SERVER_COMMANDS:
        load(name)
    try:
        raftalloc.SyncResourceManager(data_dir="data").initialize()
    except raftalloc.ConfigError as error:
        message = str(error)
    else:
        message = "an embedded replica started"
    assert "pip install raftalloc" in message, message
    assert not Path("data").exists()


def run(line, exit_code=0):
    command = [Path(sys.executable).with_name("raftalloc"), *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout


def check_commands(invitation):
    run("--version")
    run(f"connect {invitation} --register")
    assert run("run cpu=0.1 -- echo granted") == "granted\n"
    for line in READS:
        run(f"{line} --json")
    for line in ("up", "ui"):
        assert "pip install raftalloc" in json.loads(run(f"{line} --json", 2))["error"]["message"]
    assert not os.listdir(), "a refused command left files"


def check_managers(config):
    for arguments in ({}, {"config_path": config}):
        with (
            raftalloc.SyncResourceManager(**arguments) as manager,
            manager.acquire(cpu=0.1, agent_id="light_1", local=True) as allocation,
        ):
            assert allocation.node_id


def check_size():
    files = Path(sysconfig.get_path("purelib")).rglob("*")
    megabytes = sum(path.stat().st_blocks for path in files) * 512 / 1e6
    print(f"raftalloc-client takes {megabytes:.0f} MB with protobuf {version('protobuf')}")
    assert megabytes < MEGABYTES_MAX


if __name__ == "__main__":
    invitation, config = map(os.path.abspath, sys.argv[1:])
    warnings.simplefilter("error")
    with tempfile.TemporaryDirectory() as home, tempfile.TemporaryDirectory() as empty:
        os.environ["XDG_CONFIG_HOME"] = home
        os.chdir(empty)
        check_imports()
        check_commands(invitation)
        check_managers(config)
    check_size()
