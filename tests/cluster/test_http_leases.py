"""Shell scripts share two units through two proxies, under kills and preemption."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess

import pytest

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.restore import restore
from tests.cluster.support import run_cli
from tests.doc_examples import ROOT
from tools.support.proxy import run_proxy
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(400)]

SCRIPT = ROOT / "examples/hold.sh"
SCRIPTS = 20
# The locks stand for the units. The kernel frees one when its holder dies, so a third holder finds none.
JOB = """
exec 8>unit0 9>unit1
flock -n 8 || flock -n 9 || echo overlap >>log
trap 'trap "" TERM; sleep 7; echo $0 >>cleaned; exit' TERM
echo $0 >>log
sleep 4
while [ -e linger ]; do touch lingering.$0; sleep 0.2; done
"""
# It passes the script's process ID to the job.
LAUNCH = 'exec "$@" $$'


async def set_up(cluster):
    async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=60) as manager:
        await manager.register_node("orders", {"db_connections": 2}, provider=True)
        await manager.set_queue(preemption="lower_priority", grace="30s", min_run=0)
        await manager.set_quota("ci", {})
        await manager.bind_role("ci", "agent", quota="ci")
        return (await manager.issue_token("ci")).secret


@contextlib.asynccontextmanager
async def spawn(*command, **options):
    process = await asyncio.create_subprocess_exec(*command, start_new_session=True, **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()


@contextlib.asynccontextmanager
async def run_proxies(cluster, haproxy, port):
    """Yield the processes of two proxies, which HAProxy serves at `port`."""
    async with run_proxy(cluster) as first, run_proxy(cluster) as second:
        config = cluster.directory / "haproxy.cfg"
        config.write_text(
            "global\n  maxconn 200\ndefaults\n  mode http\n  timeout connect 1s\n  timeout client 30s\n"
            f"  timeout server 30s\nlisten leases\n  bind 127.0.0.1:{port}\n  balance roundrobin\n"
            + "".join(f"  server p{each.pid} {url[7:]} check\n" for each, url in (first, second))
        )
        async with spawn(haproxy, "-db", "-f", config):
            yield first[0], second[0]


async def curl(url, token, *options):
    command = ("curl", "-sSf", "-H", f"Authorization: Bearer {token}", url, *options)
    return await asyncio.to_thread(subprocess.check_output, command)


def test_no_unit_has_two_holders_and_all_come_back(tmp_path, run, program, free_ports):
    haproxy, _, _ = map(program, ("haproxy", "jq", "flock"))
    (port,) = free_ports(1)
    log = tmp_path / "log"
    log.touch()

    async def started(count):
        await until(lambda: len(log.read_text().split()) >= count)
        lines = log.read_text().split()
        assert "overlap" not in lines
        return [int(each) for each in lines]

    async def preempt_both_holders(variables):
        """Return the two scripts that a more urgent one has displaced."""
        linger = tmp_path / "linger"
        linger.touch()
        await until(lambda: len(list(tmp_path.glob("lingering.*"))) == 2)
        urgent = (SCRIPT, "--request", '{"priority": "high"}', '{"db_connections": 2}')
        both_units = ("flock", "-n", "unit0", "flock", "-n", "unit1", "rm", linger)
        async with spawn(*urgent, *both_units, cwd=tmp_path, env=variables) as process:
            assert await process.wait() == 0
        return {int(each.suffix[1:]) for each in tmp_path.glob("lingering.*")}

    async def scenario(stack):
        cluster = LocalCluster.create(tmp_path / "cluster", any_ports=True)
        await stack.enter_async_context(cluster)
        cluster.start()
        await cluster.wait_leader()
        token = await set_up(cluster)
        proxies = await stack.enter_async_context(run_proxies(cluster, haproxy, port))
        url = f"http://127.0.0.1:{port}"
        command = ("sh", "-c", LAUNCH, "sh", SCRIPT, '{"db_connections": 1}', "sh", "-c", JOB)
        variables = os.environ | {"RAFTALLOC_URL": url, "RAFTALLOC_TOKEN": token}
        scripts = [
            await stack.enter_async_context(spawn(*command, cwd=tmp_path, env=variables))
            for _ in range(SCRIPTS)
        ]
        await started(2)
        proxies[0].kill()
        await started(4)
        await cluster.kill(await cluster.wait_leader())
        lone = (await started(6))[-1]
        os.kill(lone, signal.SIGKILL)  # Its command runs on for a moment.
        running = await started(8)
        waiter = next(each.pid for each in scripts if each.pid not in running)
        for group in running[-1], waiter:
            os.killpg(group, signal.SIGKILL)
        await started(11)
        preempted = await preempt_both_holders(variables)
        codes = {each.pid: await each.wait() for each in scripts}
        killed = dict.fromkeys((lone, running[-1], waiter), -signal.SIGKILL)
        failed = {pid: code for pid, code in codes.items() if code}
        assert failed == killed | dict.fromkeys(preempted, 143)
        assert {int(each) for each in (tmp_path / "cleaned").read_text().split()} >= preempted
        assert len(await started(0)) == SCRIPTS - 1
        # The killed scripts' leases may still run.
        everything = (SCRIPT, '{"db_connections": 2}', "true")
        last = await stack.enter_async_context(spawn(*everything, env=variables))
        assert await last.wait() == 0
        status = json.loads(await curl(f"{url}/-/status", token))
        assert status["capacity"]["db_connections"] == {"total": 2, "free": 2}

    async def with_stack():
        async with contextlib.AsyncExitStack() as stack:
            await scenario(stack)

    run(with_stack(), timeout=380)


def test_jq_keeps_the_long_ids_of_a_restored_cluster(tmp_path, run, program):
    async def scenario():
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            token = await set_up(cluster)
            await run_cli(cluster, "backup", "backup", "-e", cluster.endpoints[0])
            await cluster.stop()
            await asyncio.to_thread(shutil.rmtree, cluster.config.data_directory("n1"))
            await asyncio.to_thread(restore, tmp_path / "backup", cluster.config)
            cluster.start()
            await cluster.wait_leader()
            async with run_proxy(cluster) as (_, url):
                body = '{"resources": {"db_connections": 2}}'
                for _ in range(2):  # The second is granted only if the first was released.
                    reply = await curl(f"{url}/-/allocations", token, "-d", body)
                    printed = await asyncio.to_thread(
                        subprocess.check_output, [program("jq"), "-j", ".id"], input=reply
                    )
                    assert int(printed) == json.loads(reply)["id"] > 10**13
                    await curl(f"{url}/-/allocations/{printed.decode()}", token, "-X", "DELETE")

    run(scenario(), timeout=170)
