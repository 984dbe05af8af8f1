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
    "0.1.0": "5423865e5ac6efea6a60f6583f3e4755deb4a210",
    "0.2.0": "3f2352fa12a0a4b834f024413f0e4b79991d6ca5",
    "0.3.0": "7b53df51f14b4184f3b86ddf03ff38dab3546fd3",
    "0.4.0": "edde23135d2b5c2b979b8c3a738eb307c0447268",
    "0.5.0": "3016cb5ddfbbe37edd1208ca20ff83c99d91c406",
    "0.6.0": "ee12ab1215b885a7c9b07dd1020400bbea462c6c",
    "0.7.0": "618da405e214d940a69ecf8a0b08610b5ab2bfc8",
    "0.8.0": "d018829068d2af84b7c835c1d8b9375b715f8c35",
    "0.9.0": "5d268dd9b650879bc11652a966bb8f799745af9a",
    "0.10.0": "61171db89d11eb783d796694eb127791a85a66d1",
    "0.11.0": "4b3214a83748de04d2f9a51d70e7c193dd2b2b37",
    "0.12.0": "a0105c8b5b85cc00fbf517f9595db709f4497138",
    "0.13.0": "93833769fb5b801bc7098de0fdecc03d5e6ca5ed",
}
"""The commit of each version. Only add to this: every later version must open the data of all of them."""
RELEASED_TYPER = "typer==0.29.5"
"""The version that 0.12.0 pinned. With a later one, its commands take an omitted list for an empty one."""
LATEST_RELEASE = list(RELEASES)[-1]
"""The only release whose replicas and clients run beside the working tree."""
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
    "0.10.0": 10,
    "0.11.0": 11,
    "0.12.0": 12,
    "0.13.0": 13,
}
"""The newest rules version of each release."""


def has_commit(commit: str) -> bool:
    """Return whether this is a Git repository that contains the commit."""
    if shutil.which("git") is None:
        return False
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def create_missing_tags(repository: Path = ROOT) -> list[str]:
    """Tag each release's commit as vVERSION unless that tag exists, and return the new tags."""
    existing = subprocess.check_output(["git", "tag"], cwd=repository, text=True).split()
    created = []
    for version, commit in RELEASES.items():
        if (tag := f"v{version}") not in existing:
            command = ["git", "tag", "--annotate", "--message", f"Release {version}", tag, commit]
            subprocess.run(command, cwd=repository, check=True)
            created.append(tag)
    return created


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def unavailable_reason(version: str) -> str:
    """Return why the release cannot run here, or "" if it can."""
    if _numbers(version) < (0, 8):
        return f"release {version} does not run on Python 3.14"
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
    if path == "raftalloc" and _numbers(version) < (0, 13):
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
        subprocess.run([*pip, "--no-deps", "--target", directory, RELEASED_TYPER], check=True)
    return directory


def shared_source(version: str) -> Path:
    """Return a release's package for PYTHONPATH. Runs share it and its bytecode, so do not change it."""
    source = ROOT / "build/releases" / RELEASES[version][:8]
    if not source.exists():
        source.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=source.parent) as scratch:
            staged = extract(version, Path(scratch) / version)
            with contextlib.suppress(OSError):  # Another process was quicker.
                staged.rename(source)
    return source
