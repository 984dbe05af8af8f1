"""Processes that a command starts."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from raftalloc.cli.local_cluster import Process


def test_a_python_without_setsid_starts_them_out_of_reach_of_ctrl_c(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    spawn = os.posix_spawn

    def without_setsid(*arguments: Any, **options: Any) -> int:
        if options.get("setsid"):
            raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
        return spawn(*arguments, **options)

    monkeypatch.setattr(os, "posix_spawn", without_setsid)
    pid = Process.spawn("platform", [], tmp_path / "log").pid
    assert os.getpgid(pid) == pid
    assert os.waitpid(pid, 0) == (pid, 0)
