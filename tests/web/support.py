"""A real cluster with its UI and a browser."""

import asyncio
from contextlib import contextmanager
from urllib.parse import urlencode

from playwright.sync_api import expect, sync_playwright

from raftalloc import ResourceManager
from raftalloc.api.v1 import access_pb2, allocator_pb2, throttle_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.model.access import generate_token
from tools.support.background_loop import running_in_background
from tools.support.browser import SETTLED, launch_options, running_ui
from tools.support.waiting import WAIT_TIMEOUT_S

expect.set_options(timeout=WAIT_TIMEOUT_S * 1000)


class Site:
    """The cluster, its UI and a browser. Playwright owns this thread, so clients run on another."""

    def __init__(self, cluster, loop):
        self.cluster, self._loop = cluster, loop
        self.manager = ResourceManager(
            endpoints=cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S
        )
        self.problems = []

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(WAIT_TIMEOUT_S)

    def submit(self, agent_id, client=None, **fields):
        fields = {"resources": {"cpu": 1000}, "duration_ms": 3_600_000, **fields}
        request = allocator_pb2.AllocateRequest(agent_id=agent_id, **fields)
        response = self.run((client or self.manager.client).allocator.allocate(request))
        assert not response.HasField("rejected"), response
        return response.queued.request_id or response.granted.allocations[0].id

    def issue_token(self, principal, role, quota=""):
        access, token = self.manager.client.access, generate_token()
        binding = access_pb2.Binding(principal=principal, role=role, quota=quota)
        self.run(access.bind(access_pb2.BindRequest(binding=binding)))
        request = access_pb2.IssueTokenRequest(principal=principal, token=token, ttl_ms=3_600_000)
        return token, self.run(access.issue_token(request)).token

    def new_page(self, **options):
        page = self.browser.new_context(**{"timezone_id": "UTC", **options}).new_page()
        page.set_default_timeout(WAIT_TIMEOUT_S * 1000)
        page.on(
            "console", lambda m: m.type in ("error", "warning") and self.problems.append(m.text)
        )
        page.on("pageerror", lambda error: self.problems.append(error.stack))
        page.on("dialog", lambda dialog: self.problems.append(dialog.message))
        return page

    def open_first_page(self):
        self.page, self.first_link = self.new_page(), self.ui.next_link()
        self.page.goto(self.first_link)
        self.page.wait_for_selector(SETTLED)

    def sign_in(self, token, **options):
        page = self.new_page(**options)
        page.goto(self.ui.origin)
        page.get_by_label("Token").fill(token)
        page.get_by_role("button", name="Sign in").click()
        return page

    def visit(self, path, page=None, **params):
        """Follow a link within the application, and return the page's main element."""
        page = page or self.page
        page.evaluate(
            "url => import('/static/router.js').then(router => router.navigate(url))",
            f"/{path}?{urlencode(params)}",
        )
        page.wait_for_selector(SETTLED)
        return page.locator("main")

    def confirm(self, verb, result, **fields):
        dialog = self.page.get_by_role("dialog")
        for label, text in fields.items():
            dialog.get_by_label(label).fill(text)
        dialog.get_by_role("button", name=verb).click()
        expect(self.page.locator("#toast")).to_contain_text(result)


def open_site(directory, executable, replicas=3):
    return serve_site(LocalCluster.create(directory, replicas=replicas, any_ports=True), executable)


@contextmanager
def serve_site(cluster, executable):
    with running_in_background(asyncio.new_event_loop()) as loop:
        cluster.start()
        site = Site(cluster, loop)
        try:
            with running_ui(cluster) as site.ui, sync_playwright() as playwright:
                site.run(cluster.wait_leader())
                site.run(site.manager.initialize())
                site.browser = playwright.chromium.launch(**launch_options(executable))
                yield site
        finally:
            site.run(site.manager.close())
            site.run(cluster.stop())


async def call_llm(
    client, agent_id, workflow_id, provider="openai", feedback=None, model="", **usage
):
    caller = throttle_pb2.ThrottleCaller(
        name=provider, agent_id=agent_id, workflow_id=workflow_id, model=model
    )
    request = throttle_pb2.AcquireRequest(caller=caller, cost={"requests": 1})
    permit = await client.throttle.acquire(request)
    assert permit.granted, permit
    await client.throttle.settle(
        throttle_pb2.SettleRequest(
            name=provider, permit_id=permit.permit_id, usage=usage, feedback=feedback
        )
    )
