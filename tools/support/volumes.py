"""A real, small file system for tests of full disks."""

import errno
import os
import shutil
import subprocess
from contextlib import contextmanager

import pytest

MIB = 1 << 20


@contextmanager
def small_volume(path):
    """Mount 128 MiB at a new directory, or skip the test."""
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=128m", "none", path]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def leave_free(volume, free_bytes):
    """Fill a volume with the file `filler` until only `free_bytes` remain."""
    with (volume / "filler").open("wb") as file:
        while (excess := shutil.disk_usage(volume).free - free_bytes) > 0:
            try:
                os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), excess)
            except OSError as error:
                # Another process may have written since the measurement.
                if error.errno != errno.ENOSPC:
                    raise
