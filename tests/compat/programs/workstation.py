"""Programs that start their own cluster with `raftalloc up`, on a fake GPU driver."""

import json
import os
import time
from contextlib import chdir, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from raftalloc import SyncResourceManager
from tests.agent.fake_nvml import SharedDriver
from tests.compat.programs.neighbour import residents
from tests.compat.programs.support import AGENT, command, gives, try_acquire

CONFIG = "local/group.toml"


def fill(driver, name, *processes):
    """Make a card's memory that of the processes and of any resident. Each is (ID, command, MiB)."""
    processes = [*processes, *residents()]
    used_mib = sum(mib for *_, mib in processes)
    pids = [pid for pid, *_ in processes]
    driver.set(f"GPU-{name}", used_mib=used_mib, pids=pids, process_details=processes)


@contextmanager
def running_cluster(**cards):
    """Register this machine with the named cards. Yield a manager and the driver."""
    driver = SharedDriver("driver")
    for name, readings in cards.items():
        fill(driver, name)
        driver.set(f"GPU-{name}", **{"memory_mib": 24_576} | readings)
    own = {"RAFTALLOC_ENDPOINTS": "", "XDG_CONFIG_HOME": str(Path("home").absolute())}
    with mock.patch.dict(os.environ, driver.environment() | own):
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        try:
            command("up --detach --any-ports -n 1 --register")
            with SyncResourceManager(config_path=CONFIG) as manager:
                yield manager, driver
        finally:
            command("down")


def list_idle(duration):
    listed = json.loads(command(f"allocation list --idle {duration} --json"))
    return sorted(each["agent_id"] for each in listed["allocations"])


@gives(["1", "0"], heavy=True, only_alone=True)
def card_of_a_desktop_is_granted_last(_):
    with running_cluster(desktop={"busy": 30, "used_mib": 2000}, spare={}) as (manager, _):
        grants = [manager.acquire(gpu=1, agent_id=AGENT) for _ in range(2)]
        return [each.gpus[0].index for each in grants]


@gives(["notebook"], heavy=True)
def only_the_forgotten_notebook_is_listed_as_idle(_):
    """The notebook only holds memory. The server works for 0.4 seconds in every 20."""
    names = ("notebook", "server", "unreadable", "readable_later")
    with running_cluster(**{name: {} for name in names}) as (manager, driver):
        for name in ("unreadable", "readable_later"):
            driver.set(f"GPU-{name}", busy=None)
        grants = [manager.acquire(gpu=1, agent_id=name) for name in names]
        assert [each.gpus[0].index for each in grants] == ["0", "1", "2", "3"]
        fill(driver, "notebook", (os.getpid(), "python", 18_000))
        for _ in range(2):
            time.sleep(19.6)
            driver.set("GPU-server", busy=100)
            time.sleep(0.4)
            driver.set("GPU-server", busy=0)
            driver.set("GPU-readable_later", busy=0)
        return list_idle("30s")


@gives("granted", heavy=True)
def credentials_outlast_a_restore(_):
    with running_cluster():
        command("invite ana --role agent --output ana.invite")
        command("backup cluster.backup")
        command("down")
        Path("local/data").rename("lost")
        command(f"restore cluster.backup --config {CONFIG}")
        command("up --detach")
        invitation = Path("ana.invite").absolute()
        with (
            TemporaryDirectory() as home,  # Outside the cluster's directory, or Ana is its admin.
            chdir(home),
            mock.patch.dict(os.environ, XDG_CONFIG_HOME=home),
        ):
            command(f"connect {invitation}")
            with SyncResourceManager() as ana:
                return try_acquire(ana, cpu=1, agent_id=AGENT, wait="30s")
