"""The systemd units are valid and hardened, and the Dockerfile matches the package. test_guide.py runs the units."""

import re
import subprocess
import sys
import tomllib

import pytest

from tests.deploy.machines import ROOT
from tests.deploy.systemctl import read_unit

UNITS = sorted((ROOT / "deploy/systemd").iterdir())
DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXPOSURE_MAX = 25
"""In tenths, on systemd's scale from 0 to 10."""


def analyze(program, *arguments):
    command = [program("systemd-analyze"), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stderr


@pytest.fixture
def prefix(tmp_path_factory):
    """A path to this environment that needs no quoting in a unit file."""
    link = tmp_path_factory.mktemp("opt") / "raftalloc"
    link.symlink_to(sys.prefix)
    return str(link)


def test_systemd_accepts_every_setting(program, prefix, tmp_path):
    for unit in UNITS:  # It checks that the programs exist.
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/raftalloc", prefix))
    assert "raftalloc" not in analyze(program, "verify", *tmp_path.iterdir())


def test_systemd_accepts_the_user_unit(program, prefix, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    shipped = ROOT / "deploy/systemd-user/raftalloc.service"
    unit = tmp_path / shipped.name
    unit.write_text(shipped.read_text().replace("/opt/raftalloc", prefix))
    assert "raftalloc" not in analyze(program, "--user", "verify", unit)


@pytest.mark.parametrize("unit", [u for u in UNITS if u.suffix == ".service"], ids=lambda u: u.name)
def test_the_services_are_hardened(program, unit):
    assert read_unit(unit)["User"] == ["raftalloc"]
    analyze(program, "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", unit)


def test_the_image_gets_every_file_and_extra_of_the_wheel():
    wheel = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    needed = {
        "pyproject.toml",
        PROJECT["project"]["readme"],
        *wheel["packages"],
        *wheel["force-include"],
    }
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", DOCKERFILE, re.MULTILINE)
    assert set(" ".join(copied).split()) == needed
    ignore_file = (ROOT / "deploy/Dockerfile.dockerignore").read_text()
    assert set(re.findall(r"^!(.+)$", ignore_file, re.MULTILINE)) == needed
    extras = set(re.search(r'"\.\[(.+)]"', DOCKERFILE)[1].split(","))
    # The MCP server runs beside a coding agent, over stdio.
    assert extras == set(PROJECT["project"]["optional-dependencies"]) - {"fast", "mcp"}
