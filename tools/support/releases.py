"""Source trees of the releases, for running them beside the working tree."""

import contextlib
import io
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
RELEASES = {
    "0.1.0": "5423865",
    "0.2.0": "3f2352fa",
    "0.3.0": "7b53df51",
    "0.4.0": "edde2313",
    "0.5.0": "3016cb5d",
    "0.6.0": "ee12ab12",
    "0.7.0": "618da405",
    "0.8.0": "d0188290",
    "0.9.0": "5d268dd9",
}
"""The commit of each version. Only add to this: every later version must run beside all of them."""
RULES_VERSIONS = {
    "0.1.0": 1,
    "0.2.0": 2,
    "0.3.0": 3,
    "0.4.0": 4,
    "0.5.0": 5,
    "0.6.0": 6,
    "0.7.0": 7,
    "0.8.0": 8,
    "0.9.0": 9,
}
"""The newest rules version of each release."""


def has_commit(commit: str) -> bool:
    """Return whether this is a Git repository that contains the commit."""
    if shutil.which("git") is None:
        return False
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def unavailable_reason(version: str) -> str:
    """Return why the release cannot run here, or "" if it can."""
    if sys.version_info >= (3, 14) and tuple(map(int, version.split("."))) < (0, 8):
        return f"release {version} does not run on Python 3.14; use 3.11 to 3.13"
    if not has_commit(RELEASES[version]):
        return f"the repository does not contain release {version}; fetch its full history"
    return ""


def extract(version: str, directory: Path, *, path: str = "raftalloc") -> Path:
    """Extract `path` from a release into a directory that can go on PYTHONPATH, and return that."""
    command = ["git", "archive", RELEASES[version], path]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    with tarfile.open(fileobj=io.BytesIO(result.stdout)) as archive:
        archive.extractall(directory, filter="data")
    # Replicas report the version in the package metadata.
    metadata = directory / f"raftalloc-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: raftalloc\nVersion: {version}\n")
    # Without a compiled cache, each replica would spend a minute of CPU on the optional fast path.
    (directory / "numba.py").write_text("raise ImportError\n")
    return directory


def shared_source(version: str) -> Path:
    """Return a release's package for PYTHONPATH. Runs share it and its bytecode, so do not change it."""
    source = ROOT / "build/releases" / RELEASES[version]
    if not source.exists():
        source.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=source.parent) as scratch:
            staged = extract(version, Path(scratch) / version)
            with contextlib.suppress(OSError):  # Another process was quicker.
                staged.rename(source)
    return source
