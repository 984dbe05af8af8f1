"""`raftalloc policy evaluate` compares the recorded and replayed runs of a data directory."""

import json
from typing import TYPE_CHECKING

import pytest

from raftalloc.cli.output import Exit
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run

pytestmark = pytest.mark.slow


def record_log(run: Run, path: Path) -> str:
    """Create a data directory whose log has four requests, of which two fit."""

    async def scenario() -> None:
        async with embedded_transport(path) as transport:
            await register(transport, cpu=4_000)
            for number in range(4):
                request = allocate_request(
                    agent_id=f"a{number}", resources={"cpu": 2_000}, wait_ms=3_600_000
                )
                await call_rpc(transport, "Allocator/Allocate", request)

    run(scenario())
    return str(path / "data")


def test_unchanged_settings_reproduce_the_log(run: Run, tmp_path: Path, raftalloc):
    directory = record_log(run, tmp_path)
    result = raftalloc("policy", "evaluate", "--directory", directory, "--json")
    assert result.exit_code == Exit.OK, result.output
    report = json.loads(result.stdout)
    assert report["same"]
    assert report["lived"] == report["other"]
    assert (report["lived"]["granted"], report["lived"]["waiting"]) == (2, 2)
    text_result = raftalloc("policy", "evaluate", "--directory", directory)
    assert "matches the log byte for byte" in text_result.stdout
    rows = [" ".join(line.split()) for line in text_result.stdout.splitlines()]
    assert "placement as requested as requested" in rows
    assert "queue as recorded as recorded" in rows


def test_since_may_count_back_from_the_end_of_the_log(run: Run, tmp_path: Path, raftalloc):
    directory = record_log(run, tmp_path)
    result = raftalloc(
        *("policy", "evaluate", "--directory", directory, "--since", "-365d", "--json")
    )
    assert result.exit_code == Exit.OK, result.output
    assert json.loads(result.stdout)["from_index"] == 1


def test_changed_settings_show_both_runs(run: Run, tmp_path: Path, raftalloc):
    directory = record_log(run, tmp_path)
    result = raftalloc(
        *("policy", "evaluate", "--directory", directory),
        *("--policy", "worst_fit", "--queue-policy", "fifo", "--ageing", "30m"),
    )
    assert result.exit_code == Exit.OK, result.output
    for words in (
        "the replay diverges",
        "worst_fit",
        "fifo",
        "Jain's index",
        "share of a0",
        "assumed:",
    ):
        assert words in result.stdout, words


def test_missing_directory_or_index_is_a_usage_error(run: Run, tmp_path: Path, raftalloc):
    nowhere = raftalloc("policy", "evaluate", "--directory", str(tmp_path / "nowhere"))
    assert nowhere.exit_code == Exit.USAGE
    late = raftalloc(
        "policy", "evaluate", "--directory", record_log(run, tmp_path), "--since", "999999"
    )
    assert late.exit_code == Exit.USAGE
    assert "beyond the last index" in late.stderr
