"""Slurm: one controller, called through its C library from one thread per caller.

The nodes are cloud nodes that never finish starting, so the controller does not contact them. Slurm does less than
the common job: it checks no quota, which would need its database daemon, and responds before its state is durable.
Two settings favour it: `cons_res` selects nodes ten times as fast as `cons_tres`, and rounding the 1,000 node sizes
to a few dozen halves the latency.
"""

import asyncio
import ctypes
import os
import pwd
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.cli.replicas.ports import HOST, free_ports
from tools.bench.peers.peer import Peer, PeerFailed, Running, process, program
from tools.bench.support.job import nodes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

PROGRAM: Final = "slurmctld"
DIRECTORIES: Final = ("/usr/sbin",)
HEADER: Final = Path("/usr/include/slurm/slurm.h")
LIBRARY: Final = "caller.so"
CONFIG_VARIABLE: Final = "SLURM_CONF"
MILLI: Final = 1_000
CORES: Final = 8
MEMORY: Final = 1 << 16
"""Sizes of nodes are rounded down to these."""
_SETTINGS: Final = """
ClusterName=bench
SlurmctldHost=localhost({host})
SlurmctldPort={port}
SlurmUser={user}
StateSaveLocation={directory}
SlurmctldPidFile={directory}/pid
AuthType=auth/none
CredType=cred/none
MpiDefault=none
ProctrackType=proctrack/linuxproc
SlurmdTimeout=0
SchedulerType=sched/builtin
PriorityType=priority/basic
SelectType=select/cons_res
SelectTypeParameters=CR_CPU_Memory
MaxJobCount=100000
MinJobAge=2
SuspendProgram=/bin/true
ResumeProgram=/bin/true
SuspendTime=100000000
ResumeTimeout=65000
{nodes}
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""
_CALLER: Final = """
#include <slurm/slurm.h>
#include <slurm/slurm_errno.h>
#include <unistd.h>

long allocate(int cores, long memory) {
  job_desc_msg_t asked;
  resource_allocation_response_msg_t *given = NULL;
  slurm_init_job_desc_msg(&asked);
  asked.name = "bench";
  asked.work_dir = "/";
  asked.user_id = getuid();
  asked.group_id = getgid();
  asked.immediate = 1;
  asked.min_nodes = asked.max_nodes = 1;
  asked.min_cpus = asked.pn_min_cpus = cores;
  asked.pn_min_memory = memory;
  if (slurm_allocate_resources(&asked, &given) || !given) return -(long)slurm_get_errno();
  long job = given->node_list ? (long)given->job_id : -1;
  slurm_free_resource_allocation_response_msg(given);
  return job;
}

long release(long job) { return slurm_complete_job((uint32_t)job, 0) ? -(long)slurm_get_errno() : 1; }
"""


@asynccontextmanager
async def started(directory: Path) -> AsyncIterator[Running]:
    """Compile the caller library and start a controller. Clients find both through SLURM_CONF."""
    await _compile(directory / LIBRARY)
    (port,) = free_ports(1)
    fleet = "\n".join(_fleet())
    user, settings = pwd.getpwuid(os.geteuid()).pw_name, directory / "slurm.conf"
    settings.write_text(
        _SETTINGS.format(host=HOST, port=port, user=user, directory=directory, nodes=fleet)
    )
    os.environ[CONFIG_VARIABLE] = str(settings)
    controller = [program(PROGRAM, *DIRECTORIES), "-D", "-c", "-f", str(settings)]
    try:
        async with process(controller, directory / "log", port) as pid:
            yield Running((port,), (pid,))
    finally:
        del os.environ[CONFIG_VARIABLE]


def _fleet() -> Iterator[str]:
    """Yield one configuration line per node size."""
    sizes: dict[tuple[int, int], list[str]] = {}
    for row, (cpu, memory) in enumerate(nodes()):
        size = max(1, cpu // MILLI // CORES) * CORES, max(1, memory // MEMORY) * MEMORY
        sizes.setdefault(size, []).append(str(row))
    for (cores, memory), rows in sizes.items():
        yield f"NodeName=n[{','.join(rows)}] NodeAddr={HOST} CPUs={cores} RealMemory={memory} State=CLOUD"


async def _compile(library: Path) -> None:
    compiler = await asyncio.create_subprocess_exec(
        *("cc", "-shared", "-fPIC", "-O2", "-o", str(library), "-x", "c", "-", "-lslurm"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await compiler.communicate(_CALLER.encode())
    if compiler.returncode:
        raise PeerFailed(f"cc: {output.decode(errors='replace')[-500:]}")


class Calls:
    """Implements `Job` with threads, because the library's calls block."""

    def __init__(self, library: ctypes.CDLL, callers: int) -> None:
        """Bind the two functions of _CALLER."""
        self._allocate, self._release = library.allocate, library.release
        for each, arguments in (
            (self._allocate, [ctypes.c_int, ctypes.c_long]),
            (self._release, [ctypes.c_long]),
        ):
            each.argtypes, each.restype = arguments, ctypes.c_long
        self._threads = ThreadPoolExecutor(callers)

    async def allocate(self, _number: int, _agent: int, cpu: int, memory: int) -> int:
        """Allocate, rounding up to whole cores."""
        return await self._call(self._allocate, -(-cpu // MILLI), memory)

    async def release(self, _number: int, held: int) -> None:
        await self._call(self._release, held)

    async def _call(self, function: Callable[..., int], *arguments: int) -> int:
        loop = asyncio.get_running_loop()
        response = await loop.run_in_executor(self._threads, function, *arguments)
        if response < 0:
            raise PeerFailed(f"Slurm's error {-response}")
        return response


async def connect(_ports: Sequence[int], callers: int) -> Calls:
    """Load the library, which reads the settings."""
    library = ctypes.CDLL(
        str(Path(os.environ[CONFIG_VARIABLE]).parent / LIBRARY), ctypes.RTLD_GLOBAL
    )
    library.slurm_init(None)
    return Calls(library, callers)


def _missing() -> str:
    if not program(PROGRAM, *DIRECTORIES):
        return f"{PROGRAM} (Debian's package of that name) is not on PATH"
    if not HEADER.is_file() or not program("cc"):
        return "building its caller needs a C compiler and Debian's libslurm-dev"
    return ""


PEER: Final = Peer("slurm", _missing, started, connect)
