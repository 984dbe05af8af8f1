from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pytest

from raftalloc.agent.utilization import SMOOTHING_S, UtilizationMeter
from tests.agent.test_machine import meminfo, write

if TYPE_CHECKING:
    from pathlib import Path

TICKS = os.sysconf("SC_CLK_TCK")
HAS = {"cpu": 4000, "memory": 1000, "network": 1_000_000}


def cpu_time(seconds: float) -> dict[str, str]:
    busy = round(seconds * TICKS)
    return {"proc/stat": f"cpu  1 1 1 1 1 1 1 1 0 0\ncpu0 {busy} 0 0 999 999 0 0 0 0 0\n"}


def test_cpu_is_the_mean_since_the_last_look(fake_host, tmp_path: Path) -> None:
    meter = UtilizationMeter(write(tmp_path, cpu_time(100)), disk_path="/nowhere")
    assert meter.sample(HAS, 10.0) == {}, "one look tells no rate"
    write(tmp_path, cpu_time(120))
    assert meter.sample(HAS, 20.0) == {"cpu": 500}, "20 s of 4 CPUs in 10 s"


def test_only_the_agents_own_cpus_count(fake_host, tmp_path: Path) -> None:
    def stat(seconds):
        online = [0, *range(2, 32)]
        lines = [f"cpu{cpu} {seconds * TICKS * (cpu >= 3)}{' 0' * 9}\n" for cpu in online]
        return {"proc/stat": f"cpu {' 0' * 10}\n" + "".join(lines)}

    write(tmp_path, {"sys/devices/system/cpu/online": "0,2-31\n"})
    meter = UtilizationMeter(write(tmp_path, stat(0)), disk_path="/nowhere")
    meter.sample(HAS, 0.0)
    write(tmp_path, stat(10))
    assert meter.sample(HAS, 10.0) == {"cpu": 250}, "of CPUs 0 to 3, only the last is busy"


def test_a_peak_is_smoothed(fake_host, tmp_path: Path) -> None:
    meter = UtilizationMeter(write(tmp_path, cpu_time(0)), disk_path="/nowhere")
    meter.sample(HAS, 0.0)
    write(tmp_path, cpu_time(0))
    assert meter.sample(HAS, 10.0) == {"cpu": 0}
    write(tmp_path, cpu_time(24))
    assert meter.sample(HAS, 10.0 + SMOOTHING_S / 10) == {"cpu": 100}, (
        "all of 6 s, a tenth of SMOOTH_S"
    )


def test_a_counter_that_began_anew_is_no_negative_use(fake_host, tmp_path: Path) -> None:
    meter = UtilizationMeter(write(tmp_path, cpu_time(100)), disk_path="/nowhere")
    meter.sample(HAS, 0.0)
    write(tmp_path, cpu_time(140))
    meter.sample(HAS, 10.0)
    write(tmp_path, cpu_time(1))
    assert meter.sample(HAS, 20.0) == {"cpu": 1000}, "as before"


def test_memory_is_what_is_not_available(fake_host, tmp_path: Path) -> None:
    assert UtilizationMeter(write(tmp_path, meminfo(1_024_000, 256_000)), "/nowhere").sample(
        HAS, 0.0
    ) == {"memory": 750}


def test_within_a_control_group_it_is_the_groups_own(fake_host, tmp_path: Path) -> None:
    files = {
        "proc/self/cgroup": "0::/pod\n",
        "proc/meminfo": "MemTotal: 1024000 kB\nMemAvailable: 0 kB\n",
        "sys/fs/cgroup/pod/cpu.max": "400000 100000\n",
        "sys/fs/cgroup/pod/cpu.stat": "usage_usec 5000000\nuser_usec 1\n",
        "sys/fs/cgroup/pod/memory.max": str(1000 << 20),
        "sys/fs/cgroup/pod/memory.current": str(600 << 20),
        "sys/fs/cgroup/pod/memory.stat": f"anon 1\ninactive_file {100 << 20}\n",
        **cpu_time(0),
    }
    meter = UtilizationMeter(write(tmp_path, files), disk_path="/nowhere")
    assert meter.sample(HAS, 0.0) == {"memory": 500}
    write(tmp_path, {"sys/fs/cgroup/pod/cpu.stat": "usage_usec 15000000\n"})
    assert meter.sample(HAS, 10.0) == {"cpu": 250, "memory": 500}


def test_a_version_1_group_is_read_too(fake_host, tmp_path: Path) -> None:
    group = "sys/fs/cgroup/cpu/job/"
    files = {
        "proc/self/cgroup": "4:memory:/job\n1:cpu,cpuacct:/job\n",
        f"{group}cpu.cfs_quota_us": "400000\n",
        f"{group}cpu.cfs_period_us": "100000\n",
        f"{group}cpuacct.usage": "1000000000\n",
        "sys/fs/cgroup/memory/job/memory.limit_in_bytes": str(1000 << 20),
        "sys/fs/cgroup/memory/job/memory.usage_in_bytes": str(300 << 20),
        "sys/fs/cgroup/memory/job/memory.stat": f"total_inactive_file {50 << 20}\n",
    }
    meter = UtilizationMeter(write(tmp_path, files), disk_path="/nowhere")
    meter.sample(HAS, 0.0)
    write(tmp_path, {f"{group}cpuacct.usage": "21000000000\n"})
    assert meter.sample(HAS, 10.0) == {"cpu": 500, "memory": 250}


def test_the_network_is_its_busier_direction(fake_host, tmp_path: Path) -> None:
    def traffic(received, sent):
        return {"proc/net/dev": f"\n\n eth0: {received}{' 0' * 7} {sent}{' 0' * 7}\n"}

    fake_host("eth0", 1000)
    meter = UtilizationMeter(write(tmp_path, traffic(0, 0)), disk_path="/nowhere")
    assert meter.sample(HAS, 0.0) == {}
    write(tmp_path, traffic(500_000_000, 1))
    assert meter.sample(HAS, 10.0) == {"network": 400}, "4 Gbit in 10 s, of 1000 Mbps"


@pytest.mark.parametrize("text", ["", "cpu\n", "cpu x y z 1 2 3 4 5\n", "\x00\xff"])
def test_what_cannot_be_told_is_left_out(fake_host, tmp_path: Path, text: str) -> None:
    meter = UtilizationMeter(
        write(tmp_path, {"proc/stat": text, "proc/meminfo": text}), disk_path="/nowhere"
    )
    assert meter.sample(HAS, 0.0) == meter.sample(HAS, 10.0) == {}


def test_this_machine_can_be_looked_at() -> None:
    meter = UtilizationMeter()
    meter.sample({"cpu": 1000, "memory": 1 << 20, "disk": 1 << 30}, 0.0)
    found = meter.sample({"cpu": 1000, "memory": 1 << 20, "disk": 1 << 30}, 10.0)
    assert {"memory", "disk"} <= set(found)
    assert all(0 <= share <= 1000 for share in found.values())
