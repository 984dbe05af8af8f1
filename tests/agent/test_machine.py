import os
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from raftalloc.agent import cgroups, host
from raftalloc.agent.machine import cpu_millicores, discover, disk_mib, memory_mib
from tests.agent.proc_files import meminfo, write

if TYPE_CHECKING:
    from pathlib import Path


MEMINFO = meminfo(16_384_000)


def test_memory_is_rounded_down(fake_host, tmp_path: Path) -> None:
    assert memory_mib(write(tmp_path, MEMINFO)) == 16000
    assert memory_mib(write(tmp_path, meminfo(2047))) == 1


@pytest.mark.parametrize("text", ["", "MemTotal:\n", "MemTotal: lots kB\n", "\x00\xff"])
def test_unreadable_memory_size_is_zero(fake_host, tmp_path: Path, text: str) -> None:
    assert memory_mib(write(tmp_path, {"proc/meminfo": text})) == 0


def test_cgroup_v2_uses_the_lowest_ancestor_limit(fake_host, tmp_path: Path) -> None:
    root = write(
        tmp_path,
        {
            **MEMINFO,
            "proc/self/cgroup": "0::/pod/container\n",
            "sys/fs/cgroup/pod/container/memory.max": "max\n",
            "sys/fs/cgroup/pod/memory.max": f"{512 << 20}\n",
            "sys/fs/cgroup/pod/container/cpu.max": "150000 100000\n",
            "sys/fs/cgroup/pod/cpu.max": "max 100000\n",
        },
    )
    assert memory_mib(root) == 512
    assert cgroups.cpu_limit_millicores(root) == 1500


def test_cgroup_v1_ignores_unlimited_ancestors(fake_host, tmp_path: Path) -> None:
    root = write(
        tmp_path,
        {
            "proc/self/cgroup": "4:memory:/job\n1:cpu,cpuacct:/job\n0::/\n",
            "sys/fs/cgroup/memory/job/memory.limit_in_bytes": f"{256 << 20}\n",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
            "sys/fs/cgroup/cpu/job/cpu.cfs_quota_us": "33333\n",
            "sys/fs/cgroup/cpu/job/cpu.cfs_period_us": "100000\n",
            "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n",
            "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n",
        },
    )
    assert cgroups.memory_limit_bytes(root) == 256 << 20
    assert cgroups.cpu_limit_millicores(root) == 333


def test_container_cgroup_is_read_at_the_mount_root(fake_host, tmp_path: Path) -> None:
    root = write(
        tmp_path,
        {
            "proc/self/cgroup": "0::/../../elsewhere\n",
            "sys/fs/cgroup/cpu.max": "50000 100000\n",
        },
    )
    assert cgroups.cpu_limit_millicores(root) == 500


def test_missing_cgroup_files_mean_no_limit(fake_host, tmp_path: Path) -> None:
    assert cgroups.cpu_limit_millicores(tmp_path) is None
    assert cgroups.memory_limit_bytes(tmp_path) is None
    assert cpu_millicores(tmp_path) == len(os.sched_getaffinity(0)) * 1000


def test_cpu_limit_only_lowers_capacity(fake_host, tmp_path: Path) -> None:
    root = write(tmp_path, {"sys/fs/cgroup/cpu.max": "10000 100000\n"})
    assert cpu_millicores(root) == 100
    root = write(tmp_path, {"sys/fs/cgroup/cpu.max": "100000000 100000\n"})
    assert cpu_millicores(root) == len(os.sched_getaffinity(0)) * 1000


def test_memory_high_caps_capacity(fake_host, tmp_path: Path) -> None:
    limits = {
        "sys/fs/cgroup/memory.max": str(900 << 20),
        "sys/fs/cgroup/memory.high": str(700 << 20),
    }
    assert memory_mib(write(tmp_path, MEMINFO | limits)) == 700


def test_network_capacity_sums_active_physical_interfaces(fake_host, tmp_path: Path) -> None:
    for number, speed in enumerate((10_000, 1000, 0, 4294967295)):
        fake_host(f"eth{number}", speed)
    fake_host("eth9", 25_000, up=False)
    fake_host("bond0", 11_000, physical=False)
    machine = discover(root=tmp_path)
    assert machine.capacity["network"] == 11_000_000
    assert machine.attributes["network.speed_mbps"] == "10000"


def test_network_falls_back_to_the_fastest_virtual_interface(fake_host, tmp_path: Path) -> None:
    for name, speed in (("veth0", 10_000), ("veth1", 1000), ("lo", 100_000)):
        fake_host(name, speed, physical=False)
    assert host.link_speeds_mbps(tmp_path) == {"veth0": 10_000}


@pytest.mark.parametrize(
    ("device", "expected"),
    [("sda/sda1", "hdd"), ("sdb", "ssd"), ("nvme0n1", "nvme"), ("dm-0", "nvme"), ("gone", None)],
)
def test_disk_type_follows_partitions_and_volumes(tmp_path, device, expected):
    rotational = {"sda": "1", "sdb": "0", "nvme0n1": "0", "dm-0": "0"}
    write(tmp_path, {f"{name}/queue/rotational": value for name, value in rotational.items()})
    write(tmp_path, {"sda/sda1/partition": "1"})
    number = tmp_path.stat().st_dev
    links = {
        f"sys/dev/block/{os.major(number)}:{os.minor(number)}": device,
        "dm-0/slaves/nvme0n1": "nvme0n1",
    }
    for link, target in links.items():
        (tmp_path / link).parent.mkdir(parents=True)
        (tmp_path / link).symlink_to(tmp_path / target)
    assert discover(root=tmp_path, disk_path=str(tmp_path)).attributes.get("disk.type") == expected


@pytest.mark.parametrize(("maximum", "expected"), [(3500.0, 3500), (0.0, 2100)])
def test_cpu_frequency_prefers_the_maximum(monkeypatch, maximum, expected):
    monkeypatch.setattr("psutil.cpu_freq", lambda: SimpleNamespace(current=2099.9, max=maximum))
    assert host.cpu_frequency_mhz.__wrapped__() == expected


def test_process_start_ticks_match_run_files_of_earlier_versions():
    with open("/proc/self/stat") as stat:
        assert host.process_start_ticks(os.getpid()) == int(
            stat.read().rpartition(")")[2].split()[19]
        )


def test_missing_disk_has_zero_capacity(fake_host, tmp_path: Path) -> None:
    assert disk_mib(str(tmp_path)) > 0
    assert disk_mib(str(tmp_path / "nowhere")) == 0


def test_this_machine_has_a_name_a_cpu_and_memory() -> None:
    machine = discover()
    assert machine.name
    assert machine.capacity["cpu"] > 0
    assert machine.capacity["memory"] > 0
    assert all(units > 0 for units in machine.capacity.values())
    assert machine.attributes["os"] == "linux"


def test_undetectable_kind_is_omitted(fake_host, tmp_path: Path) -> None:
    machine = discover(root=tmp_path, disk_path=str(tmp_path / "nowhere"))
    assert set(machine.capacity) == {"cpu"}
