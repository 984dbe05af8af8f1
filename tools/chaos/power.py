"""Simulate power loss by shutting down a loop-mounted ext4 file system without flushing. Needs root."""

import fcntl
import os
import shutil
import struct
import subprocess
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

EXT4_IOC_SHUTDOWN: Final = 0x8004587D
NO_LOG_FLUSH: Final = 2
"""Flush neither the journal nor dirty data."""
DISK_MEGABYTES: Final = 160
UNMOUNT_SECONDS: Final = 60.0
_UNMOUNT_PAUSE_SECONDS: Final = 0.05


def unavailable_reason() -> str:
    """Return the reason why this machine cannot simulate power loss, or an empty string."""
    if os.geteuid() != 0:
        return "mounting a file system for each replica needs root"
    if shutil.which("mkfs.ext4") is None:
        return "creating a file system for each replica needs mkfs.ext4"
    return ""


class NoPowerDisk(Exception):
    """The file system cannot be created or mounted on this machine."""


class PowerDisk:
    """A file system at `mount` that can lose its unsynced writes."""

    def __init__(self, image: Path, mount: Path, *, megabytes: int = DISK_MEGABYTES) -> None:
        """Create and mount the file system. Raises NoPowerDisk."""
        self.image, self.mount = image, mount
        self.mount.mkdir(parents=True, exist_ok=True)
        try:
            run("truncate", "-s", f"{megabytes}M", str(self.image))
            run("mkfs.ext4", "-q", "-F", str(self.image))
            self.restore()
        except subprocess.CalledProcessError as error:
            raise NoPowerDisk(
                f"no loop device can be mounted here: {error.stderr.decode().strip()}"
            ) from error

    def restore(self) -> None:
        """Mount the file system, as after a reboot."""
        run("mount", "-o", "loop", str(self.image), str(self.mount))

    def cut(self) -> None:
        """Discard unsynced writes, and fail all further I/O."""
        if not self.mount.is_mount():
            # The call would shut down the machine's own file system instead.
            raise NoPowerDisk(f"{self.image} is not mounted at {self.mount}")
        descriptor = os.open(self.mount, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def unmount(self, seconds: float = UNMOUNT_SECONDS) -> None:
        """Unmount, waiting for recently killed processes to close their files."""
        tries = max(1, round(seconds / _UNMOUNT_PAUSE_SECONDS))
        for left in range(tries - 1, -1, -1):
            try:
                run("umount", str(self.mount))
            except subprocess.CalledProcessError:
                if not left:
                    raise
                time.sleep(_UNMOUNT_PAUSE_SECONDS)
            else:
                break
        # A mount namespace that was created meanwhile still holds the file system. Removing the mount point frees it.
        self.mount.rmdir()
        self.mount.mkdir()
        # Processes in such a namespace may still have files open, and mounting again would reuse the dead file system.
        for _ in range(tries):
            if not run("losetup", "--associated", str(self.image)):
                return
            time.sleep(_UNMOUNT_PAUSE_SECONDS)
        raise NoPowerDisk(f"{self.image} is still in use {seconds:g} s after it was unmounted")


def run(*command: str) -> bytes:
    """Run a system command and return its output. Raises CalledProcessError."""
    return subprocess.run(command, check=True, capture_output=True, timeout=30).stdout
