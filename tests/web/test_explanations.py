"""The Try and quota pages keep the condition that decides, for an administrator and for a tenant."""

import pytest
from playwright.sync_api import expect

from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]


async def configure(manager):
    for name, model, zone in (("a100", "A100", "eu"), ("t4", "T4", "us")):
        await manager.register_node(
            name, {"cpu": 32}, devices=[model] * 2, attributes={"zone": zone}
        )
    await manager.set_quota("org", {"cpu": 48})
    await manager.set_quota("vision", {"cpu": 99}, parent="org")


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(configure(site.manager))
        site.submit("vision_hold", resources={"gpu": 2000}, gpu_models=["A100"])
        zone = {"timezone_id": "Asia/Tokyo"}
        site.page = site.new_page(**zone)
        site.page.goto(site.ui.next_link())
        site.tenant_page = site.sign_in(site.issue_token("ana", "admin", "vision")[0], **zone)
        for page in (site.page, site.tenant_page):
            page.wait_for_selector(".user")
        yield site


@pytest.mark.parametrize("page", ["page", "tenant_page"])
def test_pages_name_the_model_zone_members_and_ancestor(site, page):
    questions = [
        ({"gpu": "1", "gpu_models": "A100"}, "No node has enough free A100 GPUs"),
        ({"gpu": "1", "constraints": "zone=eu"}, "No node with zone=eu has enough free gpu"),
        ({"gpu": "1", "gpu_models": "H100"}, "that has 1 GPU of model H100"),
        ({"cpu": "8", "count": "100"}, "6 of 100 members can start now"),
    ]
    for params, answer in questions:
        main = site.visit("try", getattr(site, page), agent_type="vision", **params)
        expect(main).to_contain_text(answer)
    main = site.visit("quota", getattr(site, page), name="vision")
    expect(main).to_contain_text("org has a limit of 48")
