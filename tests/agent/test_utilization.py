import os
from typing import TYPE_CHECKING

import pytest

from raftalloc.agent.utilization import SMOOTHING_S, UtilizationMeter
from tests.agent.proc_files import meminfo, write

if TYPE_CHECKING:
    from pathlib import Path

TICKS = os.sysconf("SC_CLK_TCK")
CAPACITY = {"cpu": 4000, "memory": 1000, "network": 1_000_000}


def cpu_time(seconds: float) -> dict[str, str]:
    busy = round(seconds * TICKS)
    return {"proc/stat": f"cpu  1 1 1 1 1 1 1 1 0 0\ncpu0 {busy} 0 0 999 999 0 0 0 0 0\n"}


def test_cpu_use_is_the_mean_since_the_last_sample(fake_host, tmp_path: Path) -> None:
    meter = UtilizationMeter(write(tmp_path, cpu_time(100)), disk_path="/nowhere")
    assert meter.sample(CAPACITY, 10.0) == {}, "a rate needs two samples"
    write(tmp_path, cpu_time(120))
    assert meter.sample(CAPACITY, 20.0) == {"cpu": 500}, "20 s of 4 CPUs in 10 s"


def test_only_the_agents_own_cpus_count(fake_host, tmp_path: Path) -> None:
    def stat(seconds):
        online = [0, *range(2, 32)]
        lines = [f"cpu{cpu} {seconds * TICKS * (cpu >= 3)}{' 0' * 9}\n" for cpu in online]
        return {"proc/stat": f"cpu {' 0' * 10}\n" + "".join(lines)}

    write(tmp_path, {"sys/devices/system/cpu/online": "0,2-31\n"})
    meter = UtilizationMeter(write(tmp_path, stat(0)), disk_path="/nowhere")
    meter.sample(CAPACITY, 0.0)
    write(tmp_path, stat(10))
    assert meter.sample(CAPACITY, 10.0) == {"cpu": 250}, "of CPUs 0 to 3, only the last is busy"


def test_peak_is_smoothed(fake_host, tmp_path: Path) -> None:
    meter = UtilizationMeter(write(tmp_path, cpu_time(0)), disk_path="/nowhere")
    meter.sample(CAPACITY, 0.0)
    write(tmp_path, cpu_time(0))
    assert meter.sample(CAPACITY, 10.0) == {"cpu": 0}
    write(tmp_path, cpu_time(24))
    assert meter.sample(CAPACITY, 10.0 + SMOOTHING_S / 10) == {"cpu": 100}, (
        "fully busy for a tenth of SMOOTHING_S"
    )


def test_counter_reset_keeps_the_previous_rate(fake_host, tmp_path: Path) -> None:
    meter = UtilizationMeter(write(tmp_path, cpu_time(100)), disk_path="/nowhere")
    meter.sample(CAPACITY, 0.0)
    write(tmp_path, cpu_time(140))
    meter.sample(CAPACITY, 10.0)
    write(tmp_path, cpu_time(1))
    assert meter.sample(CAPACITY, 20.0) == {"cpu": 1000}, "the previous rate"


def test_memory_use_is_total_minus_available(fake_host, tmp_path: Path) -> None:
    assert UtilizationMeter(write(tmp_path, meminfo(1_024_000, 256_000)), "/nowhere").sample(
        CAPACITY, 0.0
    ) == {"memory": 750}


def test_cgroup_v2_use_replaces_host_use(fake_host, tmp_path: Path) -> None:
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
    assert meter.sample(CAPACITY, 0.0) == {"memory": 500}
    write(tmp_path, {"sys/fs/cgroup/pod/cpu.stat": "usage_usec 15000000\n"})
    assert meter.sample(CAPACITY, 10.0) == {"cpu": 250, "memory": 500}


def test_cgroup_v1_use_is_read(fake_host, tmp_path: Path) -> None:
    cgroup = "sys/fs/cgroup/cpu/job/"
    files = {
        "proc/self/cgroup": "4:memory:/job\n1:cpu,cpuacct:/job\n",
        f"{cgroup}cpu.cfs_quota_us": "400000\n",
        f"{cgroup}cpu.cfs_period_us": "100000\n",
        f"{cgroup}cpuacct.usage": "1000000000\n",
        "sys/fs/cgroup/memory/job/memory.limit_in_bytes": str(1000 << 20),
        "sys/fs/cgroup/memory/job/memory.usage_in_bytes": str(300 << 20),
        "sys/fs/cgroup/memory/job/memory.stat": f"total_inactive_file {50 << 20}\n",
    }
    meter = UtilizationMeter(write(tmp_path, files), disk_path="/nowhere")
    meter.sample(CAPACITY, 0.0)
    write(tmp_path, {f"{cgroup}cpuacct.usage": "21000000000\n"})
    assert meter.sample(CAPACITY, 10.0) == {"cpu": 500, "memory": 250}


def test_network_use_is_the_busier_direction(fake_host, tmp_path: Path) -> None:
    def traffic(received, sent):
        return {"proc/net/dev": f"\n\n eth0: {received}{' 0' * 7} {sent}{' 0' * 7}\n"}

    fake_host("eth0", 1000)
    meter = UtilizationMeter(write(tmp_path, traffic(0, 0)), disk_path="/nowhere")
    assert meter.sample(CAPACITY, 0.0) == {}
    write(tmp_path, traffic(500_000_000, 1))
    assert meter.sample(CAPACITY, 10.0) == {"network": 400}, "4 Gbit in 10 s, of 1000 Mbps"


@pytest.mark.parametrize("text", ["", "cpu\n", "cpu x y z 1 2 3 4 5\n", "\x00\xff"])
def test_unreadable_counters_are_omitted(fake_host, tmp_path: Path, text: str) -> None:
    meter = UtilizationMeter(
        write(tmp_path, {"proc/stat": text, "proc/meminfo": text}), disk_path="/nowhere"
    )
    assert meter.sample(CAPACITY, 0.0) == meter.sample(CAPACITY, 10.0) == {}


def test_real_machine_can_be_sampled() -> None:
    meter = UtilizationMeter()
    meter.sample({"cpu": 1000, "memory": 1 << 20, "disk": 1 << 30}, 0.0)
    shares = meter.sample({"cpu": 1000, "memory": 1 << 20, "disk": 1 << 30}, 10.0)
    assert {"memory", "disk"} <= set(shares)
    assert all(0 <= share <= 1000 for share in shares.values())
