"""A job's GPUs under `raftalloc run`, with a fake driver."""

import os
import subprocess
import sys

import pytest

from raftalloc import SyncResourceManager
from tests.doc_examples import ROOT
from tests.single_replica import single_replica
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

# A process computes on a card once it has written its ID to the file with the card's name.
WITH_FAKE_DRIVER = """
from pathlib import Path
from raftalloc.cli.main import main
from tests.agent.fake_nvml import Card, install

class FileCard(Card):
    def read_pids(self):
        path = Path(self.uuid)
        return [int(word) for word in path.read_text().split()] if path.exists() else []

    pids = property(read_pids, lambda *_: None)

    def read_open_s(self):
        return 600 if Path("driver-hangs").exists() else 0

    open_s = property(read_open_s, lambda *_: None)

install([FileCard("GPU-a"), FileCard("GPU-b"), FileCard("GPU-c")], setattr)
main()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A colleague holds card 0. The node's numbers are not those that the jobs' driver shows."""
    attributes = {
        "hostname": os.uname().nodename,
        "gpu.indices": "4,5,6",
        "gpu.uuids.0": "GPU-a,GPU-b,GPU-c",
    }
    with (
        single_replica(tmp_path_factory.mktemp("cards")) as cluster,
        SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager,
    ):
        manager.register_node("here", {"cpu": 4}, devices=["T4"] * 3, attributes=attributes)
        with manager.acquire(gpu=1, agent_id="colleague", lease_ttl="10m"):
            yield cluster


@pytest.fixture
def start(cluster, tmp_path):
    (tmp_path / "run.py").write_text(WITH_FAKE_DRIVER)
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "RAFTALLOC_ENDPOINTS": cluster.endpoints[0],
        "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
        "RUN": f"{sys.executable} run.py run",
    }
    return lambda words: subprocess.Popen(
        f"exec $RUN {words}",
        shell=True,
        cwd=tmp_path,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def test_job_learns_the_numbers_of_its_cards(start):
    job = start("gpu=2 -- printenv CUDA_VISIBLE_DEVICES RAFTALLOC_GPU_INDICES")
    assert job.communicate()[0] == "GPU-b,GPU-c\n1,2\n"


@pytest.mark.parametrize(
    ("resources", "remedy"),
    [
        ("gpu=1", "do not set CUDA_VISIBLE_DEVICES in the job"),
        pytest.param("cpu=1", "request gpu=1", marks=pytest.mark.heavy),
    ],
)
def test_job_on_a_colleagues_card_gets_one_warning(start, resources, remedy):
    job = start(f"{resources} -- env CUDA_VISIBLE_DEVICES=0 sh -c 'echo $$ >GPU-a; cat'")
    warning = job.stdout.readline()
    assert job.communicate()[0] == ""
    assert "uses GPU 0, " in warning
    assert f"does not hold; {remedy}" in warning
    assert "unless it acquired that GPU itself" in warning


@pytest.mark.heavy
@pytest.mark.parametrize("runs", ["gpu=2 --", "cpu=1 -- $RUN gpu=2 --"])
def test_job_on_one_of_its_own_cards_gets_no_warning(start, runs):
    job = start(f"{runs} env CUDA_VISIBLE_DEVICES=2 sh -c 'echo $$ >GPU-c; sleep 5'")
    assert job.communicate()[0] == ""


def test_driver_that_hangs_costs_no_lease_signal_or_exit(start):
    script = 'touch driver-hangs; trap "exit 3" TERM; sleep 4; echo; sleep 600 & wait'
    job = start(f"gpu=1 --lease 3s -- sh -c '{script}'")
    assert job.stdout.readline() == "\n"
    job.terminate()
    assert (job.communicate(timeout=WAIT_TIMEOUT_S)[0], job.returncode) == ("", 3)


def test_job_on_mixed_models_gets_a_warning_that_names_them(start, cluster):
    attributes = {"hostname": "mixed", "gpu.indices": "0,1", "gpu.uuids.0": "GPU-x,GPU-y"}
    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node("mixed", {"cpu": 1}, devices=["T4", "A100"], attributes=attributes)
    job = start("gpu=2 --hostname mixed -- true")
    assert "different models, 'A100' and 'T4'; choose one with --gpu-model" in job.communicate()[0]
    assert job.returncode == 0
