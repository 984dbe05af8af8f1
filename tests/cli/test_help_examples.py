"""The main commands print examples that work, and list the options of those examples first."""

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tools.support.waiting import WAIT_TIMEOUT_S

CLIENT_COMMANDS = [
    *("node register", "quota set", "limit set", "queue set"),
    *("run", "submit", "explain", "reservation create"),
]
"""In an order in which each finds what its examples need."""


@pytest.fixture
def help_page(raftalloc, monkeypatch):
    """Return a function that prints a command's help at 80 columns."""
    monkeypatch.setenv("COLUMNS", "80")
    return lambda name: raftalloc(*name.split(), "--help").stdout


def section(page, title):
    return page.partition(f"\n{title}:\n")[2].partition("\n\n")[0]


def examples(page):
    """Return the arguments of each example, as a shell would split them."""
    lines = section(page, "Examples").replace("\\\n", "").splitlines()
    return [words[1:] for line in lines if (words := shlex.split(line, comments=True))]


@pytest.mark.parametrize("name", ["up", *CLIENT_COMMANDS, "proxy"])
def test_main_command_has_two_or_three_examples(name, help_page):
    assert len(re.findall(rf"\n  raftalloc {name}\s", section(help_page(name), "Examples"))) in (
        2,
        3,
    )


@pytest.mark.parametrize(("name", "flag"), [("run", "--wait"), ("quota set", "--budget")])
def test_common_option_is_listed_first_and_only_once(name, flag, help_page):
    listed = re.findall(r"(?m)^  (--[\w-]+)", help_page(name))
    assert listed[0] == flag
    assert listed.count(flag) == 1


def start_and_stop_proxy(arguments):
    """Run a proxy until it listens, on a free port and with a local socket as its upstream."""
    with socket.create_server(("127.0.0.1", 0)) as upstream:
        url = f"http://127.0.0.1:{upstream.getsockname()[1]}"
        words = [re.sub("https?://.*", url, word) for word in arguments]
        command = [sys.executable, "-m", "raftalloc.cli.main", *words, "--port", "0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as proxy:
            try:
                verb = "forwarding" if len(arguments) > 1 else "serving leases at"
                assert proxy.stdout.readline().startswith(f"{verb} http://127.0.0.1:")
            finally:
                proxy.terminate()
            assert proxy.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.slow
@pytest.mark.cluster
def test_examples_work_on_the_cluster_that_up_starts(help_page, raftalloc, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    for program in "train.py", "report.py":
        Path(program).touch()

    def run(*arguments):
        result = raftalloc(*arguments)
        assert result.exit_code == 0, f"{shlex.join(arguments)}\n{result.output}"
        return result.stdout

    try:
        for arguments in examples(help_page("up")):
            run(*arguments, "--any-ports")
        (machine,) = json.loads(run("node", "list", "--json"))["nodes"]
        run("node", "register", machine["node_id"], "cpu=8", "memory=16", "--gpu", "A100:2")
        (held,) = json.loads(run("submit", "cpu=1", "--json"))["granted"]["allocations"]
        for name in CLIENT_COMMANDS:
            for arguments in examples(help_page(name)):
                is_by_id = name == "explain" and arguments[1].isdecimal()
                run(*(["explain", str(held["id"])] if is_by_id else arguments))
        for arguments in examples(help_page("proxy")):
            start_and_stop_proxy(arguments)
    finally:
        raftalloc("down")
