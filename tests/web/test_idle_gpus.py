"""Idle times and gentle ends, in Chromium."""

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(site.manager.register_node("n", {"cpu": 8}, devices=["T4"] * 3))
        site.open_first_page()
        yield site


def test_allocations_show_their_idle_time_and_end_with_a_grace_period(site):
    idle, _, _ = (site.submit(f"lab_{name}", resources={"gpu": 1000}) for name in "abc")
    report = {"node_id": "n", "idle_ms": [3_600_000, 0, -1]}
    heartbeat = fleet_pb2.HeartbeatRequest(node_ids=["n"], measured=[report])
    site.run(site.manager.client.fleet.heartbeat(heartbeat))
    main = site.visit("allocations")
    expect(main.locator("td[data-label='GPUs idle']")).to_have_text(["1s", "no", "not measured"])

    main.get_by_role("button", name="End").first.click()
    dialog = site.page.get_by_role("dialog")
    expect(dialog).to_contain_text("It ends at once")
    dialog.get_by_label("Grace period").select_option("5 minutes")
    expect(dialog).to_contain_text("Its holder gets a notice, and it ends by")
    site.confirm("End allocation", f"Allocation {idle} ends by", Reason="disk swap")
    found = site.run(
        site.manager.client.allocator.get(allocator_pb2.GetRequest(id=idle))
    ).allocation
    assert 300_000 <= found.preempt_ms - found.granted_ms < 600_000
    assert found.termination_reason == "disk swap"
