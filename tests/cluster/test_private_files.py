"""A cluster shows its data neither to other users of the machine nor to Git."""

import os
import stat
import subprocess
import urllib.error
import urllib.request

import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config.metrics_token import TOKEN_FILE, find_token_file
from tools.support.metrics import fetch_metrics


@pytest.fixture
def project(tmp_path, program):
    """An empty Git repository, under a umask that hides nothing."""
    subprocess.run([program("git"), "init", "-q", tmp_path], check=True)
    previous = os.umask(0)
    yield tmp_path
    os.umask(previous)


def untracked(project):
    command = ["git", "ls-files", "--others", "--exclude-standard"]
    return set(subprocess.check_output(command, cwd=project, text=True).split())


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def http_status(url, **headers):
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def test_embedded_data_is_private_and_an_existing_directory_keeps_its_mode(project):
    (project / "mounted").mkdir(0o755)
    (project / "notes.txt").touch()
    for name in ("new/data", "mounted"):
        with SyncResourceManager(data_dir=project / name) as manager:
            manager.register_node("box", {"cpu": 1})
    assert [mode(project / name) for name in ("new", "new/data", "mounted/raft")] == [0o700] * 3
    assert mode(project / "mounted") == 0o755
    assert untracked(project) == {"notes.txt"}


@pytest.mark.cluster
@pytest.mark.slow
def test_generated_cluster_hides_its_files_and_metrics(project, run):
    directory = project / "local"
    directory.mkdir()
    (directory / "notes.txt").touch()

    async def scenario():
        async with LocalCluster.create(directory, replicas=1, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            check_endpoints(cluster.config)
            assert untracked(project) == {"local/notes.txt", "local/group.toml", "local/run.json"}

    def check_endpoints(config):
        url = f"http://{config.replica('n1').http}"
        assert http_status(f"{url}/healthz") == 200
        assert http_status(f"{url}/metrics") == 401
        assert http_status(f"{url}/metrics", Authorization="Bearer guéss") == 401
        assert "raftalloc_raft_has_leader 1" in fetch_metrics(config, "n1")

    run(scenario())
    assert [mode(directory / name) for name in ("data", "data/n1", "logs")] == [0o700] * 3
    assert mode(directory / TOKEN_FILE) == 0o600


def test_address_that_the_operator_wrote_needs_no_token(tmp_path):
    generated = LocalCluster.create(tmp_path, replicas=1)
    (tmp_path / TOKEN_FILE).parent.mkdir()
    (tmp_path / TOKEN_FILE).touch()
    assert find_token_file(generated.config, "n1") == tmp_path / TOKEN_FILE
    text = (tmp_path / "group.toml").read_text()
    (tmp_path / "own.toml").write_text(text)
    (tmp_path / "group.toml").write_text(text.replace("127.0.0.1:7201", "127.0.0.2:7201"))
    for name in ("own.toml", "group.toml"):
        config = LocalCluster.from_config(tmp_path, tmp_path / name).config
        assert find_token_file(config, "n1") is None
