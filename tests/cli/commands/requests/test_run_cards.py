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

    def read_details(self):
        path = Path("mib")
        return [(pid, "python", int(path.read_text())) for pid in self.pids if path.exists()]

    process_details = property(read_details, lambda *_: None)
    used_mib = property(lambda self: sum(each[2] for each in self.process_details), lambda *_: None)

    def read_open_s(self):
        return 600 if Path("driver-hangs").exists() else 0

    open_s = property(read_open_s, lambda *_: None)

install([FileCard("GPU-a"), FileCard("GPU-b"), FileCard("GPU-c")], setattr)
if Path("in-container").exists():
    from raftalloc.agent import card_share, host
    host.has_host_pids = lambda: False
    card_share.DEVICE_FILES = str(Path("nvidia0").resolve())
else:
    from raftalloc.agent import host
    host.has_host_pids = lambda: True
main()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A colleague holds card 0. The node's numbers are not those that the jobs' driver shows."""
    attributes = {
        "hostname": os.uname().nodename,
        "gpu.indices": "4,5,6",
        "gpu.uuids.0": "GPU-a,GPU-b,GPU-c",
        "gpu.memory_gb": "80",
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
    return lambda words, **variables: subprocess.Popen(
        f"exec $RUN {words}",
        shell=True,
        cwd=tmp_path,
        env=environment | variables,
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


SHARE_VARIABLES = (
    "XLA_PYTHON_CLIENT_PREALLOCATE",
    "TF_FORCE_GPU_ALLOW_GROWTH",
    "RAFTALLOC_GRANTED_GPU_MEMORY_MIB",
)


@pytest.mark.parametrize(
    ("runs", "variables", "expected"),
    [
        ("gpu=1/4", {}, ["false", "true", "20480"]),
        ("gpu=10Gi", {"XLA_CLIENT_MEM_FRACTION": ".1"}, ["", "true", "10240"]),
        ("gpu=1/4", {"TF_FORCE_GPU_ALLOW_GROWTH": "false"}, ["false", "false", "20480"]),
        ("gpu=1", {}, ["", "", ""]),
        ("gpu=1/4 -- $RUN gpu=1", {}, ["false", "true", ""]),
    ],
)
def test_only_a_share_gets_variables_for_its_memory(start, runs, variables, expected):
    script = "echo " + ",".join(f"${name}" for name in SHARE_VARIABLES)
    job = start(f"{runs} -- sh -c '{script}'", **variables)
    assert job.communicate()[0].strip().split(",") == expected


FILL = "echo {mib} >mib; echo $$ >$CUDA_VISIBLE_DEVICES"
"""A quarter of the fake card has 20,389 MiB."""


def test_job_that_outgrows_its_share_gets_one_warning(start):
    job = start(f"gpu=1/4 -- sh -c '{FILL.format(mib=21_500)}; cat'")
    assert "21500 MiB of GPU memory but holds 20390 MiB; request more" in job.stdout.readline()
    assert (job.communicate()[0], job.returncode) == ("", 0)


@pytest.mark.parametrize(
    ("script", "is_in_container", "code"),
    [
        (FILL.format(mib=21_500), False, 137),
        (FILL.format(mib=21_300), False, 0),
        (f"exec 3>nvidia0; {FILL.format(mib=70_000)}", True, 137),
        pytest.param(FILL.format(mib=70_000), True, 0, marks=pytest.mark.heavy),
        pytest.param(FILL.format(mib=70_000).replace("$$", "1"), False, 0, marks=pytest.mark.heavy),
    ],
    ids=["over", "context", "container", "chance match", "neighbour"],
)
def test_enforce_kills_only_for_the_jobs_own_excess(start, tmp_path, script, is_in_container, code):
    if is_in_container:
        (tmp_path / "in-container").touch()
    job = start(f"gpu=1/4 --enforce -- sh -c '{script}; sleep {600 if code else 5}; true'")
    output = job.communicate(timeout=WAIT_TIMEOUT_S)[0]
    assert (job.returncode, "GPU memory" in output) == (code, bool(code))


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
