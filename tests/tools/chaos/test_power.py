"""A power cut reaches only the file system that was made for it."""

import fcntl

import pytest

from tools.chaos.power import NoPowerDisk

pytestmark = pytest.mark.slow


def test_unmounted_disk_cannot_be_cut(power_disk, monkeypatch):
    power_disk.unmount()
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "ioctl", lambda *_: pytest.fail("the shutdown was sent"))
        with pytest.raises(NoPowerDisk, match="is not mounted"):
            power_disk.cut()
    power_disk.restore()
