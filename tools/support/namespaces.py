"""Hosts in Linux network namespaces, joined by a bridge that has a namespace of its own. Needs root.

The namespaces are anonymous: only this process's descriptors and the processes inside keep them alive. Concurrent
runs therefore cannot collide, and no interface, route or file changes outside them.
"""

import contextlib
import ctypes
import functools
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable


SUBNET: Final = "10.77.0"
_CLONE_NEWNET: Final = 0x40000000
_PROGRAMS: Final = ("ip", "nsenter", "unshare", "mount")
_COMMAND_SECONDS: Final = 120.0
_CONNECT_SECONDS: Final = 5.0
_PREPARE_HOST: Final = (
    'mount --bind "$1" /etc/hosts && echo "$2" >/proc/sys/kernel/hostname && shift 2 && exec "$@"'
)


@functools.cache
def unavailable_reason() -> str:
    """Return the reason why this machine cannot create hosts, or an empty string."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    for program in _PROGRAMS:
        if shutil.which(program) is None:
            return f"network namespaces need the program {program} (iproute2, util-linux, mount)"
    try:
        with Network() as network:
            network.add_host("probe").run("true")
    except (OSError, CommandFailed) as error:
        return f"network namespaces do not work here: {error}"
    return ""


def require() -> None:
    """Skip the calling test if hosts cannot be created. In CI, fail it."""
    if unavailable_reason():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(unavailable_reason())


needs_namespaces: Final = pytest.mark.usefixtures("namespaces")


class CommandFailed(Exception):
    """A command in a namespace exited with an error. The message includes its output."""


class Namespace:
    """One anonymous network namespace with its loopback interface up."""

    def __init__(self) -> None:
        """Create the namespace."""

        def create() -> int:
            _libc("unshare", _CLONE_NEWNET)
            return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

        self._descriptor = _on_new_thread(create)
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        self.ip("link set lo up")

    def call[T](self, function: Callable[[], T]) -> T:
        """Call `function` on a temporary thread inside the namespace. Its sockets stay there.

        /etc/hosts is still the machine's, so use addresses. gRPC connects on its own threads: use `Host.forward`.
        """

        def inside() -> T:
            self.enter()
            return function()

        return _on_new_thread(inside)

    def enter(self) -> None:
        """Move this thread, and the threads that it starts later, into the namespace for good. Not for pytest."""
        _libc("setns", self._descriptor, _CLONE_NEWNET)

    def ip(self, *lines: str) -> None:
        """Run `ip` commands, such as "link set eth0 down", in the namespace."""
        command = ["nsenter", f"--net={self.path}", "ip", "-batch", "-"]
        _run(command, check=True, input="\n".join(lines))

    def close(self) -> None:
        """Kill the processes that were started in the namespace, and release it."""
        own = os.fstat(self._descriptor)
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and int(entry.name) != os.getpid():
                with contextlib.suppress(OSError):  # the process has exited
                    if os.path.samestat((entry / "ns/net").stat(), own):
                        os.kill(int(entry.name), signal.SIGKILL)
        os.close(self._descriptor)


class Host(Namespace):
    """A machine with one interface, `eth0`, its own host name and its own /etc/hosts."""

    def __init__(self, name: str, address: str, hosts_file: Path) -> None:
        """Use `Network.add_host`."""
        super().__init__()
        self.name = name
        self.address = address
        self._hosts_file = hosts_file
        self._processes: list[subprocess.Popen[Any]] = []
        self._forwards: list[Forward] = []

    def command(self, *arguments: str | Path) -> list[str]:
        """Return a command line that runs `arguments` on this host.

        The wrappers exec, so signals reach the program. It gets a private mount namespace and may mount more.
        """
        return [
            *("nsenter", f"--net={self.path}"),
            *("unshare", "--mount", "--uts", "--propagation", "slave"),
            *("sh", "-c", _PREPARE_HOST, "sh", str(self._hosts_file), self.name),
            *map(str, arguments),
        ]

    def run(
        self, *arguments: str | Path, check: bool = True, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to its end and capture its output as text. Options go to `subprocess.run`."""
        return _run(self.command(*arguments), check=check, **options)

    def start(self, *arguments: str | Path, **options: Any) -> subprocess.Popen[Any]:
        """Start a process, which is killed when the host closes. Options go to `subprocess.Popen`."""
        self._processes.append(subprocess.Popen(self.command(*arguments), **options))
        return self._processes[-1]

    def connect(self, port: int) -> socket.socket:
        """Open a TCP connection from the test process to a port of this host's address."""
        return self.call(lambda: socket.create_connection((self.address, port), _CONNECT_SECONDS))

    def forward(self, port: int) -> str:
        """Return a loopback address of the test process that leads to `port`, like `kubectl port-forward`."""
        self._forwards.append(Forward(lambda: self.connect(port)))
        return self._forwards[-1].address

    def close(self) -> None:
        """Close the forwarded ports and kill the host's processes."""
        for forward in self._forwards:
            forward.close()
        for process in self._processes:
            with process:
                process.kill()
        super().close()


class Network:
    """Hosts on one subnet that resolve each other's names. Use it as a context manager."""

    def __init__(self, *names: str) -> None:
        """Create the bridge and one host for each name."""
        self.hosts: dict[str, Host] = {}
        self._aliases: dict[str, tuple[Host, ...]] = {}
        self._added = 0
        with contextlib.ExitStack() as stack:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="hosts-"))
            self._hosts_file = Path(directory) / "hosts"
            self._switch = stack.enter_context(contextlib.closing(Namespace()))
            self._switch.ip("link add name bridge0 type bridge", "link set bridge0 up")
            stack.callback(self._close_hosts)
            for name in names:
                self.add_host(name)
            self._cleanup = stack.pop_all()

    def __enter__(self) -> Self:
        """Return the network."""
        return self

    def __exit__(self, *_exception: object) -> None:
        """Kill every process on the hosts and release the namespaces."""
        self._cleanup.close()

    def __getitem__(self, name: str) -> Host:
        """Return the host with this name."""
        return self.hosts[name]

    def add_host(self, name: str) -> Host:
        """Add a host with an address that no earlier host had."""
        if name in self.hosts:
            raise ValueError(f"host {name} exists")
        self._added += 1
        host = self.hosts[name] = Host(name, f"{SUBNET}.{self._added}", self._hosts_file)
        port = f"port{self._added}"
        self._switch.ip(
            f"link add name {port} type veth peer name eth0 netns {host.path}",
            f"link set {port} master bridge0 up",
        )
        host.ip(f"address add {host.address}/24 dev eth0", "link set eth0 up")
        self._write_names()
        return host

    def remove_host(self, name: str) -> None:
        """Kill a host's processes and withdraw its names."""
        self.hosts.pop(name).close()
        self._write_names()

    def alias(self, name: str, *hosts: Host) -> None:
        """Resolve `name` to `hosts` from now on, also in running processes. Without hosts, withdraw it."""
        self._aliases[name] = hosts
        self._write_names()

    def _write_names(self) -> None:
        names = [(name, (host,)) for name, host in self.hosts.items()] + [*self._aliases.items()]
        lines = ["127.0.0.1 localhost"] + [
            f"{host.address} {name}"
            for name, hosts in names
            for host in hosts
            if host in self.hosts.values()
        ]
        # The file is bind-mounted, so it is overwritten in place. Padding avoids a moment when it is empty.
        self._hosts_file.touch()
        with self._hosts_file.open("r+") as file:
            file.write("\n".join([*lines, ""]).ljust(self._hosts_file.stat().st_size, "\n"))

    def _close_hosts(self) -> None:
        while self.hosts:
            self.hosts.popitem()[1].close()


class Forward:
    """A loopback listener that relays each connection to a socket from `connect`."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._open: set[socket.socket] = set()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._listener.close()
        for connection in list(self._open):
            with contextlib.suppress(OSError):  # already closed
                connection.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the listener was shut down
            while True:
                near, _ = self._listener.accept()
                try:
                    far = self._connect()
                except OSError:
                    near.close()
                    continue
                self._open |= {near, far}
                threading.Thread(target=self._relay, args=(near, far), daemon=True).start()

    def _relay(self, near: socket.socket, far: socket.socket) -> None:
        with near, far:
            far.settimeout(None)
            replies = threading.Thread(target=_copy, args=(far, near), daemon=True)
            replies.start()
            _copy(near, far)
            replies.join()
        self._open -= {near, far}


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):  # either side reset the connection
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _on_new_thread[T](function: Callable[[], T]) -> T:
    """A thread's namespace ends with the thread, so the caller's never changes."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def _libc(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def _run(command: list[str], *, check: bool, **options: Any) -> subprocess.CompletedProcess[str]:
    options.setdefault("timeout", _COMMAND_SECONDS)
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if check and done.returncode != 0:
        raise CommandFailed(f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done
