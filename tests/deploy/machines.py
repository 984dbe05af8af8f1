"""Hosts with their own /etc, /opt, /usr/local/bin and /var, and stand-ins for `ssh`, `scp` and `systemctl`."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_PREPARE = """
set -e
scratch="$1"; mount -t tmpfs none "$scratch"
touch "$scratch/hosts"; mount --bind /etc/hosts "$scratch/hosts"
for path in /etc /opt /usr/local/bin /var; do
    mkdir -p "$scratch/upper$path" "$scratch/work$path"
    mount -t overlay -o "lowerdir=$path,upperdir=$scratch/upper$path,workdir=$scratch/work$path" none "$path"
done
mount --bind "$scratch/hosts" /etc/hosts
ln -s "$2" /opt/raftalloc
# The service user must reach Python and the package, which may be in a private home directory.
shift 2
while [ $# -gt 0 ]; do
    mkdir -p "$scratch/open$1"
    for path in $2; do mkdir -p "$scratch/open$path"; mount --rbind "$path" "$scratch/open$path"; done
    mount --rbind "$scratch/open$1" "$1"
    shift 2
done
echo ready; exec sleep infinity
"""
_PROGRAMS = {
    "ssh": 'host="$1"; shift; exec "$(dirname "$0")/on-$host" sh -c "$*"',
    "scp": """for target; do :; done
for file; do
    [ "$file" = "$target" ] && break
    case "$target" in */) path="${target#*:}${file##*/}" ;; *) path="${target#*:}" ;; esac
    ssh "${target%%:*}" "[ -e $path ] || install -m $(stat -c %a "$file") /dev/null $path; cat >$path" <"$file" || exit
done""",
    "systemctl": f'exec "{sys.executable}" -I "{Path(__file__).with_name("systemctl.py")}" "$@"',
}


class Machines:
    """The hosts of a `Network`, with the test's virtual environment installed as /opt/raftalloc."""

    def __init__(self, network, directory):
        self._directory = directory
        self._bin = directory / "bin"
        self._bin.mkdir()
        for name, text in _PROGRAMS.items():
            self._add_program(name, text)
        for host in network.hosts.values():
            (directory / host.name).mkdir()
            arguments = directory / host.name, sys.prefix, *_private_directories(directory)
            holder = host.start("sh", "-c", _PREPARE, "sh", *arguments, stdout=subprocess.PIPE)
            assert holder.stdout.readline() == b"ready\n"
            enter = f'exec nsenter -t {holder.pid} -m -n -u --wdns="$PWD" "$@"'
            self._add_program(
                f"on-{host.name}", f"export JOURNAL={self.journal(host.name)}; {enter}"
            )

    def journal(self, name):
        """Return the file with the output of a machine's services."""
        return self._directory / f"{name}.log"

    def run(self, name, script, cwd=None, timeout=120):
        """Run a shell script and return its output. Exported variables persist, as in one session."""
        session = shlex.quote(str(self._directory / f"{name}.env"))
        script = f"touch {session}; . {session}\n{script}\nexport -p | grep RAFTALLOC_ >{session} || true"
        path = f"{self._bin}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        command = [self._bin / f"on-{name}", "bash", "-e", "-o", "pipefail", "-c", script]
        done = subprocess.run(
            ["timeout", "--foreground", str(timeout), *command],
            cwd=cwd or self._directory,
            env={"PATH": path, "HOME": os.devnull, "COLUMNS": "200"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{name}: {script}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    def _add_program(self, name, text):
        (self._bin / name).write_text(f"#!/bin/sh\n{text}\n")
        (self._bin / name).chmod(0o755)


def _private_directories(scratch):
    """Return alternately a directory that other users cannot enter, and the needed paths in it."""
    needed = [Path(each).resolve() for each in (sys.base_prefix, ROOT, sys.prefix)]
    parents = {each for path in needed for each in path.parents if not each.stat().st_mode & 0o001}
    return [
        word
        for parent in sorted(parents)
        for word in (
            parent,
            " ".join(str(p) for p in (*needed, scratch) if p.is_relative_to(parent)),
        )
    ]
