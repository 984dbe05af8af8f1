"""Run `agent.py` in three workers, through a crash, a spent budget and a provider's 429s.

This starts its own cluster and mock providers, so it needs no GPU, database, API key or network access:

    pip install '.[llm]' langgraph langchain-openai
    python examples/support_agent/run.py
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster

sys.path.append(str(Path(__file__).resolve().parents[2]))  # for the mock provider
from tools.support.mock_provider.account import price_table
from tools.support.mock_provider.tool_calls import ToolCallingProvider

WORKER = [sys.executable, Path(__file__).with_name("agent.py")]
BUDGETS = {"acme": "50/month", "globex": "50/month", "initech": "0.001/month"}


def choose_tools(question):
    """Play the model: for "Index 2 pages", call three tools at once."""
    pages = int(question.split()[1])
    return [("embed", {"pages": pages}), ("count_orders", {}), ("count_orders", {})]


def set_up(admin):
    admin.register_node("gpu-1", {"cpu": 8}, devices=["L4"])
    admin.register_node("postgres", {"db_connections": 2}, provider=True)
    for limit in ("openai", "backup"):
        admin.set_rate_limit(limit, requests="600/min")
        admin.update_prices(token_rates={limit: price_table()["mock"]})
    admin.set_quota("customers", {})
    for customer, budget in BUDGETS.items():
        set_budget(admin, customer, budget)
    admin.bind_role("workers", "agent", quota="customers")


def set_budget(admin, customer, budget):
    admin.set_quota(customer, {}, parent="customers", budgets={"cost": budget})


def send(worker, **job):
    print(json.dumps(job), file=worker.stdin, flush=True)


def show_reply(worker):
    print(next(worker.stdout), end="")


def play(admin, workers, primary, log):
    first, second, third = workers
    send(third, customer="acme", ticket="ticket-1", question="Index 9000 pages")
    # A worker reports its bill in the background. If it dies before that, an estimate stands in.
    while "gpu" not in log.read_text() or not reported_bill(admin):
        if third.poll() is not None:
            sys.exit("a worker has failed")
        time.sleep(0.2)
    send(first, customer="acme", ticket="ticket-2", question="Index 2 pages")
    send(second, customer="globex", ticket="ticket-3", question="Index 3 pages")
    third.kill()
    third.wait()
    with log.open("a") as file:
        file.write(f"killed {third.pid}\n")
    print("Killed the worker that holds the GPU. The others wait until its lease expires.")
    show_reply(first)
    show_reply(second)

    send(first, customer="initech", ticket="ticket-4", question="Index 1 page")
    show_reply(first)
    set_budget(admin, "initech", "50/month")
    print("Raised the budget of initech.")
    send(first, customer="initech", ticket="ticket-4")
    show_reply(first)

    primary.retry_after_s = 600
    print("The first provider now answers 429, for ten minutes.")
    send(second, customer="globex", ticket="ticket-5", question="Index 1 page")
    show_reply(second)
    first.communicate()
    second.communicate()


def reported_bill(admin):
    report = admin.analyze_cost()
    return report.total - report.estimated


def main(directory):
    with contextlib.ExitStack() as stack:
        primary = stack.enter_context(ToolCallingProvider(choose_tools))
        backup = stack.enter_context(ToolCallingProvider(choose_tools))
        cluster = LocalCluster.create(directory / "local", replicas=1, any_ports=True)
        cluster.start()
        stack.callback(lambda: asyncio.run(cluster.stop()))
        admin = stack.enter_context(
            SyncResourceManager(config_path=cluster.config.path, timeout=60)
        )
        set_up(admin)
        environment = os.environ | {
            "RAFTALLOC_ENDPOINTS": cluster.endpoints[0],
            "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
            "RAFTALLOC_TOKEN": admin.issue_token("workers").secret,
            "OPENAI_API_KEY": "unused",
            "OPENAI_API_BASE": f"{primary.url}/v1",
            "BACKUP_BASE_URL": f"{backup.url}/v1",
        }
        log = directory / "tools.log"
        log.touch()
        workers = []
        for _ in range(3):
            worker = subprocess.Popen(
                WORKER,
                cwd=directory,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
        play(admin, workers, primary, log)

        print(f"\nraftalloc's bill:    {reported_bill(admin):.6f}")
        print(f"The providers' bill: {primary.bill() + backup.bill():.6f}")


if __name__ == "__main__":
    for name in list(os.environ):
        if name.startswith("RAFTALLOC_"):  # These belong to your own cluster.
            del os.environ[name]
    with tempfile.TemporaryDirectory() as scratch:
        main(Path(scratch))
