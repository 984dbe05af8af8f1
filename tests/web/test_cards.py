"""A node's page cordons and returns single GPUs, and every page gives them one state."""

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2
from tests.web.locators import cells, panel
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.open_first_page()
        yield site


def test_cordoned_and_withheld_cards_are_out_of_service_until_they_are_returned(site):
    client = site.manager.client
    attributes = {"gpu.indices": "2,3,5"}
    request = fleet_pb2.RegisterNodeRequest(
        node_id="box", devices=["T4"] * 3, attributes=attributes, static=True
    )
    site.run(client.fleet.register_node(request))
    lost = site.submit("notebook", resources={"gpu": 1000})
    fills = [fleet_pb2.CardFill(device=0, units=900)]
    use = fleet_pb2.NodeUse(node_id="box", idle_ms=[0, 0, 0], fills=fills)
    site.run(client.fleet.heartbeat(fleet_pb2.HeartbeatRequest(node_ids=["box"], measured=[use])))
    watched = events_pb2.ReadRequest(filter=events_pb2.EventFilter(types=["CardsWatched"]))
    while not site.run(client.events.read(watched)).events:
        site.page.wait_for_timeout(100)
    end = allocator_pb2.TerminateRequest(allocation_id=lost, reason="test")
    site.run(client.allocator.terminate(end))

    main = site.visit("node", id="box")
    withheld, cordoned, _ = (main.locator(".device").nth(number) for number in range(3))
    cordoned.get_by_role("button", name="Cordon GPU").click()
    site.confirm("Cordon", "GPU 3 of box is out of service.")
    expect(main.locator(".device .badge")).to_have_text(["out of service"] * 2)
    expect(cells(panel(main, "Capacity"), "Out of service")).to_have_text("2")
    expect(main).not_to_contain_text("Reserved")

    waiting = site.submit("wide", resources={"gpu": 2000}, wait_ms=600_000)
    expect(cells(site.visit("queue"), "Why it waits")).to_contain_text(
        "GPU 2 of node box is withheld"
    )
    site.run(
        client.allocator.terminate(
            allocator_pb2.TerminateRequest(allocation_id=waiting, reason="test")
        )
    )

    main = site.visit("fleet")
    expect(cells(panel(main, "GPUs by model"), "Out of service")).to_have_text("2")
    expect(cells(panel(main, "Nodes"), "State").locator(".badge")).to_have_text(
        ["ready", "2 GPUs out of service"]
    )

    site.visit("node", id="box")
    withheld.get_by_role("button", name="Return GPU").click()
    expect(site.page.get_by_role("dialog")).to_contain_text("It is still in use")
    site.confirm("Return", "GPU 2 of box is in service. GPU 2 was still in use")
    cordoned.get_by_role("button", name="Return GPU").click()
    site.confirm("Return", "GPU 3 of box is in service.")
    expect(main.locator(".device .badge")).to_have_count(0)
