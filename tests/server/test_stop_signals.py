"""SIGHUP stops only a replica that runs on a terminal."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import fcntl, signal, sys, termios, threading
from raftalloc.server.stop_signals import StopSignals

if sys.argv[1] != "service":
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGHUP, signal.SIG_IGN if sys.argv[1] == "nohup" else signal.SIG_DFL)
stop = threading.Event()
signals = StopSignals(60, 70)
signals.install(stop.set)
signal.raise_signal(signal.SIGHUP)
signal.raise_signal(signal.SIGHUP)
signals.close()
for thread in threading.enumerate():
    if thread.name == "signals":
        thread.join()
for thread in threading.enumerate():
    if thread.name == "report":
        thread.join()
sys.exit(3 if stop.is_set() else 0)
"""


@pytest.mark.parametrize(("start", "code"), [("terminal", 3), ("nohup", 0), ("service", 0)])
def test_sighup_stops_gracefully_only_on_a_terminal(start, code):
    emulator, terminal = os.openpty()
    try:
        result = subprocess.run(
            [sys.executable, "-c", PROGRAM, start],
            stdin=terminal,
            capture_output=True,
            start_new_session=True,
            check=False,
        )
    finally:
        os.close(terminal)
        os.close(emulator)
    assert result.returncode == code, result.stderr
