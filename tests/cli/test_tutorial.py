"""The tutorial's commands and program work in order, with the exit codes and output that it gives."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "docs/getting-started.md").read_text(encoding="utf-8")
FIRST_CLUSTER, _, TEAM_CLUSTER = TUTORIAL.partition("## A team of agents in one file")

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def assert_shows(documented, printed):
    """Compare the words, where `...` stands for any text."""
    parts = (re.escape(" ".join(part.split())) for part in documented.split("..."))
    assert re.match(".*".join(parts), " ".join(printed.split())), printed


@pytest.fixture
def follow(tmp_path, monkeypatch, raftalloc):
    """Return a function that runs the examples of some text in an empty directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)

    def run_command(line):
        _, *arguments = shlex.split(line, comments=True)
        if arguments[0] == "up":
            arguments.append("--any-ports")
        stated = re.search(r"# exit code (\d+)", line)
        result = raftalloc(*arguments)
        assert result.exit_code == (int(stated[1]) if stated else 0), f"{line}\n{result.output}"
        return result.stdout

    def run_examples(text):
        outputs = []
        for language, block in re.findall(r"```(sh|python|text)\n(.*?)```", text, re.DOTALL):
            if language == "python":
                outputs.append(subprocess.check_output([sys.executable, "-c", block], text=True))
            elif language == "text":
                assert_shows(block, outputs[-1])
            else:
                outputs += map(run_command, re.findall(r"(?m)^raftalloc .*", block))
        return outputs

    yield run_examples
    raftalloc("down")


def test_queued_request_starts_after_the_release(follow):
    *_, allocations, _history, _down = follow(FIRST_CLUSTER)
    assert "analyzer_02" in allocations
    assert "analyzer_01" not in allocations


def test_cluster_started_from_the_example_file_has_nothing_to_apply(follow, tmp_path):
    shutil.copy(ROOT / "examples/compliance/fleet.yaml", tmp_path)
    _up, diff, _apply = follow(TEAM_CLUSTER)
    assert "no changes" in diff.lower()
