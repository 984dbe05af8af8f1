"""The demo's measurement of its own CPU use."""

from raftalloc.cli.commands.demo import cpu


def test_utilization_includes_a_killed_replica_and_its_successor(monkeypatch):
    killed, successor = -1, -2
    seconds = {killed: 5.0}
    monkeypatch.setattr(cpu.host, "descendants", lambda _: [killed, successor])
    monkeypatch.setattr(cpu.host, "process_cpu_seconds", lambda pid: seconds.get(pid, 0.0))
    monkeypatch.setattr(cpu, "cpu_millicores", lambda: 2_000)
    meter = cpu.CpuMeter()
    seconds[killed] += 3
    meter.sample()
    del seconds[killed]
    seconds[successor] = 2
    assert meter.utilization(elapsed_seconds=10) == 0.25
