"""Steps for tests in which a claim's GPUs are held by an allocation other than that of the charged pod."""

from contextlib import contextmanager

from tests.integrations.kubernetes.gpus import ONE, start
from tests.integrations.kubernetes.site import LIVE, WAITING, Site, cli
from tools.support.kubernetes.devices import CLASSES, class_body, request, template
from tools.support.kubernetes.plane import eventually


def share_at_the_limit(site, gpus, *names):
    """Start pods on one claim that fills the quota, and queue the pod `other` behind them."""
    gpus.add_node("A100", "A100")
    gpus.limit(1)
    shared = gpus.add_claim("shared", request())
    for name in names:
        start(site, name, **shared)
    site.add_pod("other", **ONE)
    site.await_event("other", "Queued")
    return shared


def find_allocation(site, name):
    (allocation,) = (each for each in site.allocations() if each.agent_id.split("/")[2] == name)
    return allocation


def terminate(site, name):
    cli(site.system, f"allocation terminate {find_allocation(site, name).id} --reason test")


def assert_other_waits_for(site, gpus, name):
    """Check that `other`, which was granted the payer's GPU, starts only after the claim's last pod."""
    expected = {(name, LIVE), ("other", WAITING)}  # A second allocation has its pod's name.
    eventually(lambda: set(site.states()) == expected or not site.is_gated("other"))
    assert site.is_gated("other")
    gpus.await_charge(1)
    assert not site.is_deleting(name)
    site.remove(name)
    site.await_node("other")


def start_from_a_reservation(site, gpus, name, **spec):
    gpus.reserve("cpu=1")
    start(site, name, **spec)
    assert draw_agents(site) == [name]


def draw_agents(site):
    return [each.agent_id.split("/")[2] for each in site.allocations() if each.reservation_id]


def await_retention(site, name):
    """Wait until the allocation of a pod that has ended has shrunk to the claim's GPU."""
    eventually(lambda: find_allocation(site, name).resources["cpu"] == 1)
    assert find_allocation(site, name).resources["gpu"] == 1000


def combine(*specs):
    claims = (spec["resourceClaims"][0] for spec in specs)
    return {"resourceClaims": [each | {"name": f"gpu-{n}"} for n, each in enumerate(claims)]}


def assert_other_keeps_its_place_behind(site, gpus, name):
    gpus.await_charge(1)
    assert site.logged("Queued")["other"] == 1
    assert not site.logged("Granted")["other"]
    assert not site.is_deleting(name)
    site.remove(name)
    site.await_node("other")
    eventually(lambda: site.states() == [("other", LIVE)])


@contextmanager
def other_namespace(site, suffix):
    """Yield a site for another namespace, which has the claim template `one`."""
    other = Site(site.plane, site.system, site.plane.add_namespace(f"{site.namespace}-{suffix}"))
    other.create(*template("$", "one", request()))
    try:
        yield other
    finally:
        eventually(lambda: other.remove(*other.pods()) or not other.allocations())


def add_unknown_claim(gpus, form="template"):
    """Return a claim that is only known to take a GPU once it is allocated."""
    gpus.create(CLASSES, class_body("unknown", "device.driver.startsWith('gpu.nv')"))
    add = gpus.add_claim if form == "named" else gpus.add_template
    return add("unknown", request(1, "unknown"))


def find_second_allocation(site):
    return next((each for each in site.allocations() if each.agent_id.endswith("-gpus")), None)


def start_with_second_allocation(site, gpus, form="template", **spec):
    gpus.limit(0)
    start_from_a_reservation(site, gpus, "b", **add_unknown_claim(gpus, form), **spec)
    gpus.await_charge(1)
    return eventually(lambda: find_second_allocation(site))


def restart(site):
    """Restart the controller, and wait until it has dealt with the existing pods."""
    site.system.kill_controller()
    site.system.start()
    start(site, "probe", cpu=0)
    site.remove("probe")
