"""An upgrade from the released controller and replicas, with pods running and waiting."""

from contextlib import suppress

import pytest

from raftalloc.integrations.kubernetes.model.placement_rules import REQUIRED
from tests.integrations.kubernetes.jobs import finish, has_condition, job_path, queue_job
from tests.integrations.kubernetes.site import Site, cli
from tests.marks import skip_or_fail, upgrade_sources
from tools.support import releases
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def is_pinned(site, name):
    return REQUIRED in site.pods()[name]["spec"]["affinity"]["nodeAffinity"]


def use_release(version, monkeypatch):
    """Make child processes run a release's code, until `monkeypatch` is undone."""
    if not releases.has_commit(releases.RELEASES[version]):
        skip_or_fail("the release is not in this clone's history")
    released = releases.shared_source(version)
    monkeypatch.setenv("PYTHONPATH", str(released))
    monkeypatch.chdir(released)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", [each for each in upgrade_sources() if each >= "0.3.0"])
def test_jobs_of_the_released_controller_finish_under_the_new_one(
    version, plane, namespace, tmp_path, monkeypatch, request
):
    use_release(version, monkeypatch)
    with deployment(tmp_path / "cluster") as system:
        system.start_controller(plane.kubeconfig)
        monkeypatch.undo()
        site = Site(plane, system, namespace)
        node = site.add_node(cpu=2)
        request.addfinalizer(lambda: plane.delete(f"api/v1/nodes/{node}"))
        request.addfinalizer(lambda: plane.delete(job_path(site), propagationPolicy="Background"))
        queue_job(site, "running", 2, completions=3)
        site.await_agreement(2)
        queue_job(site, "waiting", 2)
        site.await_event("waiting", "Queued")

        system.kill_controller()
        controller = system.start_controller(plane.kubeconfig)
        for running in (1, 2):
            finish(site)
            site.await_agreement(running)
        finish(site)
        eventually(lambda: has_condition(site, "waiting", "Complete"))
        assert has_condition(site, "running", "Complete")
        assert len(site.pods()) == 5
        assert "Traceback" not in controller.log.read_text()


@pytest.mark.timeout(600)
def test_the_controller_takes_over_from_the_released_one(
    plane, namespace, tmp_path, monkeypatch, request
):
    use_release("0.2.0", monkeypatch)
    with deployment(tmp_path / "cluster") as system:
        system.start_controller(plane.kubeconfig)
        monkeypatch.undo()
        site, cluster = Site(plane, system, namespace), system.cluster
        node = site.add_node(cpu=4)
        request.addfinalizer(lambda: plane.delete(f"api/v1/nodes/{node}"))
        site.add_pod("stays")
        site.add_pod("ends")
        for name in ("member-1", "member-2"):
            site.add_pod(name, group="pair", size=2)
        site.await_agreement(4)
        for name in ("first", "second"):
            site.add_pod(name)
            site.await_event(name, "Queued")
        before = {each.id: each for each in site.allocations()}

        system.kill_controller()
        controller = system.start_controller(plane.kubeconfig)
        site.remove("ends")
        site.await_node("first")
        assert is_pinned(site, "first")
        assert "raise-rules" in controller.log.read_text()

        system.run(cluster.stop())
        cluster.start()
        system.run(cluster.wait_responsive())
        eventually(lambda: raise_rules(system))
        site.remove("first")
        site.await_node("second")
        assert not is_pinned(site, "second")
        site.await_agreement(4)
        for each in site.allocations():
            assert before[each.id].fencing_token in (0, each.fencing_token)
        assert not any(map(site.is_deleting, site.pods()))
        assert "Traceback" not in controller.log.read_text()


def raise_rules(system):
    """Return True once every replica knows that all are upgraded, and has switched."""
    with suppress(AssertionError):
        cli(system, "admin raise-rules 3")
        statuses = (system.client.admin.status(endpoint=each) for each in system.cluster.endpoints)
        return all(system.run(each).rules_version >= 3 for each in statuses)
