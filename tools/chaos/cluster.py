"""The replicas of a chaos run, each with its own host, software version, clock and key setting."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent.host import process_start_ticks
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.replicas.generated_config import FIRST_PORTS
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.cli.replicas.process import Process
from raftalloc.config import load_config
from raftalloc.runtime.system import SystemClock
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.files import TlsFiles
from raftalloc.security.key_files import create_key_file
from tools.chaos.plan import HUNG_DISK, LAG, SLOW_DISK, SLOW_LEADER_DISK
from tools.support import releases

if TYPE_CHECKING:
    from raftalloc.api.v1.admin_pb2 import StatusResponse
    from raftalloc.errors import RaftallocError
    from tools.chaos.plan import Plan
    from tools.support.namespaces import Network

STATUS_SECONDS: Final = 10.0
INJECTION: Final = Path(__file__).parent / "injection"
FREQUENT_COMPACTION: Final = """
[storage]
data_dir = "data"
snapshot_entries = 500
[raft]
tail_entries = 200
segment_bytes = 1048576
"""
"""A replica that is away for a few seconds then needs a snapshot, and a full disk is noticed soon."""
DEFAULT_COMPACTION: Final = '[storage]\ndata_dir = "data"'


class ChaosCluster(LocalCluster):
    """A `LocalCluster` whose replicas load the code in injection/.

    Attributes:
        on_release: The replicas that start with the released software.
        hung_disk_file: While it exists, every replica's `fdatasync` blocks, if the plan has that fault.
    """

    def __init__(self, plan: Plan, directory: Path, network: Network | None) -> None:
        """Write the configuration and key. Without a network, the replicas listen on loopback."""
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / "group.toml"
        path.write_text(_render_config(plan, network), encoding="utf-8")
        super().__init__(directory, load_config(path))
        self._plan, self._network = plan, network
        self.hung_disk_file = directory / "disks.hung"
        self.on_release = set(plan.replica_ids if plan.upgrades else ())
        create_key_file(directory / "keys")
        (directory / "logs").mkdir()
        for name in self.replica_ids:
            self.set_clock(name, 0)
        self.ensure_certificates()

    def credentials(self, principal: str) -> TlsFiles:
        """Issue a client certificate."""
        directory, now_s = self.config.tls.directory, SystemClock().wall_ms() // 1000
        CertificateAuthority(directory, self.config.cluster_id, now_s).issue_client(principal)
        return TlsFiles.of_client(directory, f"client-{principal}")

    async def statuses(
        self, *, with_digest: bool = False, seconds: float = STATUS_SECONDS
    ) -> dict[str, StatusResponse | RaftallocError]:
        """Wait longer than usual, so that a busy replica does not count as absent."""
        return await super().statuses(with_digest=with_digest, seconds=seconds)

    def data(self, replica_id: str) -> Path:
        """Return a replica's data directory."""
        return self.directory / "data" / replica_id

    def set_clock(self, replica_id: str, offset_seconds: int) -> None:
        """Step a replica's wall clock, if the plan has the `clock` fault."""
        path = self._clock_file(replica_id)
        path.touch()
        with path.open("r+b") as file:  # The replica has mapped it, so it must not be truncated.
            file.write((offset_seconds * 10**9).to_bytes(8, sys.byteorder, signed=True))

    def slow_disk_file(self, replica_id: str) -> Path:
        """Return the file with the seconds that delay each sync, if the plan has a slow disk."""
        return self.directory / f"{replica_id}.sync-seconds"

    def lag_file(self, replica_id: str) -> Path:
        """Return the file that keeps a replica from applying entries, if the plan has `lag`."""
        return self.directory / f"{replica_id}.lagging"

    def start(self, *replica_ids: str) -> list[str]:
        """Start the given replicas (default: all) unless running, and return the IDs started."""
        to_start = [name for name in replica_ids or self.replica_ids if not self.alive(name)]
        for name in to_start:
            command = [sys.executable, "-m", *self.program(name)]
            if self._network is not None:
                command = self._network[name].command(*command)
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
            output = [
                (os.POSIX_SPAWN_OPEN, 1, str(self.log(name)), flags, 0o644),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ]
            pid = os.posix_spawnp(
                command[0], command, self._environment(name), file_actions=output, setpgroup=0
            )
            self._processes[name] = Process(pid, process_start_ticks(pid))
        return to_start

    def _clock_file(self, replica_id: str) -> Path:
        return self.directory / f"{replica_id}.clock"

    def _environment(self, name: str) -> dict[str, str]:
        plan, is_old = self._plan, name in self.on_release
        source = releases.shared_source(releases.LATEST_RELEASE) if is_old else releases.ROOT
        variables = {
            "PYTHONPATH": os.pathsep.join(map(str, (INJECTION, source))),
            "PYTHONSAFEPATH": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "CHAOS_EXIT_WITH_PARENT": "1",
        }
        if plan.bugs and not is_old:
            variables["CHAOS_BUGS"] = ",".join(plan.bugs)
        if "clock" in plan.faults:
            variables["CHAOS_CLOCK"] = str(self._clock_file(name))
        if HUNG_DISK in plan.faults:
            variables["CHAOS_HUNG_DISK"] = str(self.hung_disk_file)
        if SLOW_DISK in plan.faults or SLOW_LEADER_DISK in plan.faults:
            variables["CHAOS_SLOW_DISK"] = str(self.slow_disk_file(name))
        if LAG in plan.faults and not is_old:
            variables["CHAOS_LAG"] = str(self.lag_file(name))
        if plan.soak_seconds:
            variables["CHAOS_RETENTION_SECONDS"] = str(plan.retention_seconds)
        if plan.encrypted:
            variables["RAFTALLOC_ENCRYPTION_KEY_FILE"] = str(self.directory / "keys")
        return {**os.environ, **variables}


def _render_config(plan: Plan, network: Network | None) -> str:
    lines = ["[cluster]", 'id = "chaos"']
    lines.append(DEFAULT_COMPACTION if plan.soak_seconds else FREQUENT_COMPACTION)
    for name in plan.replica_ids:
        lines.append(f"[replicas.{name}]")
        for service, port in FIRST_PORTS.items():
            if network is None or service == "http":
                lines.append(f'{service} = "{HOST}:{free_ports(1)[0]}"')
            else:
                lines.append(f'{service} = "{network[name].address}:{port}"')
    return "\n".join([*lines, ""])
