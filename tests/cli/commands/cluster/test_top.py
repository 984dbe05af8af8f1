"""The layout and keys of `raftalloc top`."""

import asyncio
import io
import os
import termios

import pytest
from rich.console import Console

from raftalloc.api.v1 import admin_pb2, allocator_pb2, quotas_pb2, usage_pb2
from raftalloc.cli.commands.cluster import top
from raftalloc.cli.screen import fit_table
from raftalloc.cli.table import Table

KINDS = ("cpu", "memory", "gpu", "disk.nvme", "network", "db_connections", "api_quota.openai")


def busy_view():
    statuses = {
        f"192.0.2.10{number}:27001": admin_pb2.StatusResponse(
            replica_id=f"n{number}",
            role="follower" if number else "leader",
            leader_id="n0",
            applied_index=12_345_678,
            commit_index=12_345_678,
        )
        for number in range(3)
    }
    usage = usage_pb2.UtilizationResponse(
        kinds=[{"kind": kind, "used": 1_024_000, "capacity": 4_096_000} for kind in KINDS]
    )
    request = {"agent_id": "報告_" * 20, "resources": dict.fromkeys(KINDS, 1024)}
    waiting = allocator_pb2.ListResponse(
        allocations=[{"id": 900 + n, **request} for n in range(10)]
    )
    quotas = quotas_pb2.ListQuotasResponse(
        quotas=[{"agent_type": f"team{n}", "allocations_count": 1} for n in range(10)]
    )
    return top.View(statuses, usage, waiting, quotas)


def draw(width, height):
    console = Console(file=io.StringIO(), width=width)
    console.print(top.render(busy_view(), 0, width, height))
    return console.file.getvalue()


def test_standard_terminal_shows_every_section():
    text = draw(80, 24)
    for expected in (*KINDS, "192.0.2.102:27001", "12345678", "900", "team0", " more"):
        assert expected in text


@pytest.mark.parametrize(("width", "height"), [(80, 24), (20, 12), (200, 60)])
def test_view_fits_the_window(width, height):
    assert len(draw(width, height).splitlines()) <= height


def test_q_quits_during_a_slow_refresh_and_restores_the_terminal(monkeypatch):
    keyboard, device = os.openpty()

    async def press_q_and_hang(client):
        os.write(keyboard, b"q")
        await asyncio.Event().wait()

    with open(keyboard), open(device) as terminal, monkeypatch.context() as patch:
        patch.setattr("sys.stdin", terminal)
        patch.setattr("sys.stdout", terminal)
        patch.setattr(top, "_fetch_view", press_q_and_hang)
        before = termios.tcgetattr(device)
        asyncio.run(top._run_dashboard(None, 1))
        assert termios.tcgetattr(device) == before


def test_long_cell_ends_after_a_whole_word(monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    table = Table("", ("USED",), [("cpu=1/8 memory=0/3000",)])
    assert fit_table(table, 20)[1].plain.rstrip() == "cpu=1/8 …"
