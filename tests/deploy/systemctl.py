"""A stand-in for systemctl that runs a unit's commands with its user, environment and directories.

It applies no sandbox. It runs as a script on the hosts of test_guide.py, and uses only the standard library.
"""

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

DIRECTORIES = {"StateDirectory": "/var/lib", "CacheDirectory": "/var/cache"}


def read_unit(path, instance=""):
    """Return the values of each setting, with the specifiers expanded."""
    settings = defaultdict(list)
    for name, value in re.findall(r"^(\w+)=(.*)$", path.read_text(), re.MULTILINE):
        settings[name].append(
            re.sub("%(.)", lambda m: {"%": "%", "h": "~", "i": instance}[m[1]], value)
        )
    return settings


def expand(command, environment):
    """Split a command line and substitute variables, as systemd.service(5) describes."""
    words = []
    for word in shlex.split(command):
        if re.fullmatch(r"\$\w+", word):
            words += shlex.split(environment.get(word[1:], ""))
        else:
            words.append(
                re.sub(r"\$\$|\$\{(\w+)}", lambda m: environment[m[1]] if m[1] else "$", word)
            )
    return words


def start(unit, pid_file):
    name, instance = re.fullmatch(r"([^@]+@?)(.*)", unit).groups()
    settings = read_unit(Path(f"/etc/systemd/system/{name}.service"), instance)
    lines = settings["Environment"] + [
        line for file in settings["EnvironmentFile"] for line in Path(file).read_text().splitlines()
    ]
    # Each replica would otherwise spend a minute compiling into its empty cache.
    environment = {"PATH": "/usr/bin:/bin", "HOME": os.devnull, "NUMBA_DISABLE_JIT": "1"}
    environment |= dict(line.split("=", 1) for line in lines)
    (user,), (umask,) = settings["User"], settings["UMask"]
    for setting, parent in DIRECTORIES.items():
        for directory in settings[setting]:
            Path(parent, directory).mkdir(exist_ok=True)
            shutil.chown(Path(parent, directory), user, user)
    options = {"user": user, "group": user, "extra_groups": [], "umask": int(umask, 8), "cwd": "/"}
    for command in settings["ExecStart"] + settings["ExecStartPost"]:
        words = expand(command, environment)
        if settings["Type"] == ["oneshot"]:
            subprocess.run(words, env=environment, check=True, **options)
            continue
        with (
            open(os.environ["JOURNAL"], "a") as log,
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications,
        ):
            notifications.bind(f"\0notify-{os.getpid()}")
            environment["NOTIFY_SOCKET"] = f"@notify-{os.getpid()}"
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            pid_file.write_text(
                str(subprocess.Popen(words, env=environment, **streams, **options).pid)
            )
            if settings["Type"] == ["notify"]:
                notifications.settimeout(120)
                assert notifications.recv(100) == b"READY=1"


def stop(pid_file):
    with suppress(FileNotFoundError, ProcessLookupError):
        pid = int(pid_file.read_text())
        os.kill(pid, signal.SIGTERM)
        # Some builds of Python lack `os.pidfd_open`.
        while "(zombie)" not in Path(f"/proc/{pid}/status").read_text():
            time.sleep(0.05)
    pid_file.unlink(missing_ok=True)


def main(*arguments):
    action, unit = " ".join(arguments[:-1]), arguments[-1].removesuffix(".service")
    pid_file = Path(f"/var/lib/{unit}.pid")
    assert action in ("start", "stop", "restart", "enable --now", "disable --now"), action
    if unit.endswith(".timer"):
        assert Path("/etc/systemd/system", unit).exists()
        return
    if action in ("stop", "restart", "disable --now"):
        stop(pid_file)
    if action in ("start", "restart", "enable --now"):
        start(unit, pid_file)


if __name__ == "__main__":
    main(*sys.argv[1:])
