"""The committed generated code matches the protos."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.isolation import user_proxies

ROOT = Path(__file__).resolve().parents[2]
SUFFIXES = ("_pb2.py", "_pb2.pyi", "_pb2_grpc.py", "_pb2_grpc.pyi")
PROTOC_SECONDS_MAX = 120


def generated(directory: Path) -> dict[str, str]:
    """Return the contents of the generated files, by name."""
    return {
        path.name: path.read_text()
        for path in sorted(directory.iterdir())
        if path.name.endswith(SUFFIXES)
    }


@pytest.mark.slow
def test_regenerating_changes_nothing(tmp_path, monkeypatch):
    monkeypatch.delenv("XDG_CONFIG_HOME")  # pip may need the user's settings.
    if importlib.util.find_spec("mypy_protobuf") is None:
        assert os.environ.get("CI") != "true", "CI must install the codegen group"
        pytest.skip("mypy-protobuf is not installed: pip install --group codegen")
    subprocess.run(
        [sys.executable, "-m", "scripts.protos", str(tmp_path)],
        cwd=ROOT,
        check=True,
        timeout=PROTOC_SECONDS_MAX,
        env={
            **os.environ,
            **user_proxies(),
            "PATH": f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}",
        },
    )
    wanted = generated(tmp_path / "raftalloc" / "api" / "v1")
    found = generated(ROOT / "raftalloc" / "api" / "v1")
    assert list(found) == list(wanted), "files differ: run ./scripts/protos"
    stale = [name for name in wanted if found[name] != wanted[name]]
    assert not stale, f"out of date: {stale}; run ./scripts/protos"
    stubs = "raftalloc/client/stubs/generated.py"
    assert (ROOT / stubs).read_text() == (tmp_path / stubs).read_text(), "run ./scripts/protos"
