"""systemd counts a replica as started once it has caught up."""

import socket
from types import SimpleNamespace

import pytest

from raftalloc.server.systemd import UNREADY_SECONDS, announce_start


class SkippingClock:
    now = 0.0

    def monotonic(self):
        return self.now

    async def sleep(self, seconds):
        self.now += seconds


@pytest.mark.parametrize(("is_catching_up", "seconds"), [(True, 60), (False, UNREADY_SECONDS)])
def test_start_waits_for_catch_up_but_not_for_other_replicas(
    run, tmp_path, monkeypatch, is_catching_up, seconds
):
    clock = SkippingClock()
    replica = SimpleNamespace(
        not_ready_reason=lambda: "a reason" if clock.now < 60 else "",
        is_catching_up=lambda: is_catching_up,
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("notify")
        run(announce_start(replica, clock))
        assert systemd.recv(100, socket.MSG_DONTWAIT) == b"READY=1"
    assert clock.now == pytest.approx(seconds, abs=0.2)
