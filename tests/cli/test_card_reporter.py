"""A cluster from `up` avoids the cards that are in use without an allocation, until `down`."""

import asyncio
import json
import re
import time
from pathlib import Path

import pytest

from raftalloc.agent.card_offer import CardOffer
from raftalloc.cli import card_reporter, local_cluster
from raftalloc.cli.local_cluster import LocalCluster
from tests.agent import fake_nvml
from tools.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

# In the reporter's process, the second card is the busy one.
DRIVER = """
import runpy
fake = runpy.run_path({path!r})
fake["install"]([fake["Card"]("GPU-a"), fake["Card"]("GPU-b", busy=100)], setattr)
runpy.run_module("raftalloc.cli.card_reporter", run_name="__main__")
"""
UP = ("up", "--detach", "--replicas", "1", "--any-ports")


@pytest.fixture(autouse=True)
def cards(tmp_path, monkeypatch, raftalloc):
    cards = [fake_nvml.Card("GPU-a", used_mib=78_000), fake_nvml.Card("GPU-b")]
    fake_nvml.install(cards, monkeypatch.setattr)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    yield cards
    raftalloc("down")


def find_reporter():
    return LocalCluster.find(Path("local")).card_reporter


def read_node(raftalloc):
    (node,) = json.loads(raftalloc("node", "list", "--json").stdout)["nodes"]
    return node


def test_first_job_avoids_the_busy_card_and_the_next_still_gets_it(raftalloc):
    raftalloc(*UP, "--register")
    reporter = find_reporter()
    grants = [json.loads(raftalloc("submit", "gpu=1", "--json").stdout) for _ in range(2)]
    assert [each["granted"]["allocations"][0]["devices"] for each in grants] == [[1], [0]]
    assert read_node(raftalloc)["static"]
    assert not read_node(raftalloc)["measured"]
    raftalloc("down")
    asyncio.run(until(lambda: not reporter.alive()))


def test_cluster_that_starts_without_register_follows_the_cards(raftalloc, cards, monkeypatch):
    cards[0].used_mib = 0
    raftalloc(*UP, "--register")
    raftalloc("down")
    Path("reporter_on_fake_cards.py").write_text(DRIVER.format(path=fake_nvml.__file__))
    monkeypatch.setattr(local_cluster, "REPORTER_MODULE", "reporter_on_fake_cards")
    raftalloc(*UP)
    while not read_node(raftalloc)["devices"][1]["busy"]:
        assert find_reporter().alive()
        time.sleep(0.5)


def test_registration_names_the_cards_that_it_adds_or_removes(raftalloc, monkeypatch, caplog):
    def register():
        caplog.clear()
        printed = raftalloc(*UP, "--register").stderr + caplog.text
        return printed, [each["model"] for each in read_node(raftalloc)["devices"]]

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    for _ in range(2):
        printed, models = register()
        assert ("offers GPU" in printed, len(models)) == (False, 1)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    printed, models = register()
    assert ("now offers GPU 0: " in printed, len(models)) == (True, 2)
    assert "CUDA_VISIBLE_DEVICES allows, which is not set" in printed
    monkeypatch.setenv(*re.search(r"register again with (\w+)=(\S*)", printed).groups())
    printed, models = register()
    assert ("no longer offers GPU 0: " in printed, len(models)) == (True, 1)


def read_idle_ms(raftalloc):
    """Wait for a known idle time. A leader that has stalled has none until the next report."""
    while True:
        (held,) = json.loads(raftalloc("allocation", "list", "--json").stdout)["allocations"]
        if idle_ms := int(held.get("gpu_idle_ms") or 0):
            return idle_ms
        assert find_reporter().alive()
        time.sleep(0.5)


def test_repeated_up_leaves_idle_times_alone_and_a_restart_replaces_the_reporter(
    raftalloc, cards, monkeypatch
):
    cards[0].used_mib, cards[1].busy = 0, 100
    Path("reporter_on_fake_cards.py").write_text(DRIVER.format(path=fake_nvml.__file__))
    monkeypatch.setattr(local_cluster, "REPORTER_MODULE", "reporter_on_fake_cards")
    raftalloc(*UP, "--register")
    reporter = find_reporter()
    raftalloc("submit", "gpu=1", "--lease", "10m")
    idle_ms = read_idle_ms(raftalloc)
    for options in ((), ("--register",)):
        assert raftalloc("up", "--detach", *options).exit_code == 0
        assert find_reporter().pid == reporter.pid
        assert read_idle_ms(raftalloc) >= idle_ms
    assert raftalloc("up", "--restart").exit_code == 0
    assert find_reporter().pid != reporter.pid
    asyncio.run(until(lambda: not reporter.alive()))


def test_running_reporter_follows_a_later_registration(raftalloc, cards, monkeypatch):
    offers = []

    async def record(offer, *_):
        offers.append(offer.visible)

    async def scenario():
        reporting = asyncio.create_task(card_reporter._report_until_stopped(cluster.directory))
        await until(lambda: None in offers)
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
        card_reporter.record_offer(cluster, "box")
        await until(lambda: "1" in offers)
        reporting.cancel()

    raftalloc(*UP, "--register")
    cluster = LocalCluster.find(Path("local"))
    monkeypatch.setattr(card_reporter, "_find_own_cluster", lambda _: cluster)
    monkeypatch.setattr(card_reporter, "INTERVAL_S", 0.05)
    monkeypatch.setattr(card_reporter, "DISCOVERY_INTERVAL_S", 0)
    monkeypatch.setattr(CardOffer, "update", record)
    asyncio.run(scenario())
    assert offers[-1] == "1"


def test_reporter_ends_with_the_last_replica(raftalloc):
    raftalloc(*UP)
    cluster = LocalCluster.find(Path("local"))
    asyncio.run(cluster.kill("n1"))
    asyncio.run(until(lambda: not cluster.card_reporter.alive()))
    assert cluster.log("card_reporter").read_text() == ""


def test_machine_without_gpus_gets_no_reporter(raftalloc, cards):
    cards.clear()
    raftalloc(*UP, "--register")
    assert find_reporter() is None
