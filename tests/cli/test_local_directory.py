"""Git ignores the keys and data of a local cluster, and none of the user's files."""

import subprocess

import pytest

from raftalloc.cli.local_cluster import LocalCluster


@pytest.mark.parametrize(
    ("name", "visible"), [("local", ["app.py"]), (".", ["app.py", "group.toml"])]
)
def test_git_does_not_see_the_keys(tmp_path, program, name, visible):
    git = program("git")
    (tmp_path / "app.py").touch()
    LocalCluster.create(tmp_path / name, replicas=1).ensure_certificates()
    assert list(tmp_path.rglob("ca-key.pem"))
    subprocess.run([git, "init", "-q"], cwd=tmp_path, check=True)
    command = [git, "ls-files", "--others", "--exclude-standard"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).split() == visible
