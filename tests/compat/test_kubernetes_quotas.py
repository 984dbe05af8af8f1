"""An operator's ResourceQuotas have the same effect as under the releases."""

import pytest

from tests.integrations.kubernetes.site import Site
from tests.marks import release_source, skip_or_fail
from tools.support.kubernetes import devices
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import INSTALL, control_plane, eventually, missing_programs

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]


@pytest.mark.parametrize("release", ["0.9.0", None], ids=["0.9.0", "working tree"])
def test_namespace_that_forbids_mig_claims_still_gets_whole_gpus(release, tmp_path):
    if missing := missing_programs():
        skip_or_fail(f"not on PATH: {', '.join(missing)}; install with `{INSTALL}`")
    source = release and release_source(release)
    with control_plane() as plane, deployment(tmp_path) as system:
        plane.create(devices.CLASSES, devices.nvidia_class("mig"))
        system.start_controller(plane.kubeconfig, source=source)
        site = Site(plane, system, plane.add_namespace("team"))
        site.add_node(gpu=1)
        hard = {"mig.nvidia.com.deviceclass.resource.k8s.io/devices": "0", "requests.cpu": "4"}
        quota = {"metadata": {"name": "no-mig"}, "spec": {"hard": hard}}
        plane.create(f"{site.path}/resourcequotas", quota)
        plane.patch(site.path, {"metadata": {"labels": {"raftalloc.io/quota-owner": "kubernetes"}}})
        site.await_event("team", "QuotaImported")

        site.add_pod("train", gpu=1)

        eventually(lambda: site.placed() or site.events("train", "Rejected"))
        assert site.placed().keys() == {"train"}
