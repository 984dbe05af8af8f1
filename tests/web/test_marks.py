"""The pages and the commands give the same marks and shares."""

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, throttle_pb2
from raftalloc.values.shares import format_share
from tests.web.locators import panel
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.open_first_page()
        yield site


def test_a_limit_that_refused_a_call_is_marked(site):
    for name in "busy", "calm":
        site.run(site.manager.set_rate_limit(name, tokens="6000/hour"))
    for name, tokens in ("busy", 5000), ("busy", 4000), ("calm", 5000):
        caller = throttle_pb2.ThrottleCaller(name=name, agent_id="a")
        request = throttle_pb2.AcquireRequest(caller=caller, cost={"tokens": tokens})
        site.run(site.manager.client.throttle.acquire(request))
    main = site.visit("limits")
    expect(panel(main, "busy").get_by_role("heading")).to_contain_text("recently throttled")
    expect(panel(main, "calm")).not_to_contain_text("throttled")


def test_the_share_of_delay_says_what_a_rejection_counts_as(site):
    site.run(site.manager.register_node("box", {"cpu": 1}))
    site.submit("holder")
    request = allocator_pb2.AllocateRequest(agent_id="late", resources={"cpu": 1000})
    assert site.run(site.manager.client.allocator.allocate(request)).HasField("rejected")
    expect(site.visit("bottlenecks")).to_contain_text("a rejection counts as 1m of waiting")


def test_shares_round_alike(site):
    shares = [0.004, 0.996, 1.255, *(each / 200 for each in range(201))]
    script = "all => import('/static/format.js').then(format => all.map(format.percent))"
    assert site.page.evaluate(script, shares) == list(map(format_share, shares))
    assert format_share(0.625) == "63%"
