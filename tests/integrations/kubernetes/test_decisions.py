"""Single reconciliations, with filled caches, a virtual clock and recorded calls."""

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

from raftalloc.api.v1 import events_pb2, fleet_pb2
from raftalloc.api.v1.allocator_pb2 import ExplainResponse
from raftalloc.api.v1.types_pb2 import PRIORITY_HIGH, PRIORITY_LOW, PRIORITY_MEDIUM, Allocation
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.caches.members import Members
from raftalloc.integrations.kubernetes.caches.view import View
from raftalloc.integrations.kubernetes.caches.volumes import project_claim
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.admission import project_resource_quota
from raftalloc.integrations.kubernetes.model.jobs import project_job
from raftalloc.integrations.kubernetes.model.nodes import project_node
from raftalloc.integrations.kubernetes.model.placement_rules import REQUIRED
from raftalloc.integrations.kubernetes.placement.demand import build_demand
from raftalloc.integrations.kubernetes.placement.handover import Approval
from raftalloc.integrations.kubernetes.placement.preemptors import PreemptorReview
from raftalloc.integrations.kubernetes.placement.requests import build_request
from raftalloc.integrations.kubernetes.placement.victims import VictimReview
from raftalloc.integrations.kubernetes.scheduling import discovery, groups
from raftalloc.integrations.kubernetes.scheduling.requester import Requester
from raftalloc.integrations.kubernetes.scheduling.waiting import WaitReporter
from raftalloc.integrations.kubernetes.workloads import sampling
from raftalloc.integrations.kubernetes.workloads.requeue import Requeuer
from raftalloc.integrations.kubernetes.writes import pod_actions
from tests.integrations.kubernetes.manifests import MOUNT, NO_PEER, waiting_status
from tools.support.kubernetes.deployment import GATES
from tools.support.kubernetes.plane import container, node_body

BIND_SECONDS = 60
SANDBOXED = {"runtimeClassName": "sandbox"}
HAS_VICTIMS = ExplainResponse(blockers=[{"code": "PREEMPTION", "rule": "possible"}])
OVERHEAD = {"overhead": {"cpu": "1"}}


def metadata(name, **more):
    names = {"namespace": "team", "name": name, "uid": name, "resourceVersion": "1"}
    return {**names, "creationTimestamp": "", **more}


class Controller:
    """A group scheduler with one node of 8 CPUs. Its requests and writes go nowhere."""

    def __init__(self, run, monkeypatch):
        self.run, self.now, self.closed, self.allocations = run, 0, set(), []
        for module in (groups, sampling):
            monkeypatch.setattr(module, "monotonic", lambda: self.now)
        self.actions = create_autospec(pod_actions)
        for name in ("evict", "evict_untracked", "untrack"):
            monkeypatch.setattr(pod_actions, name, getattr(self.actions, name))
        view = self.view = View(AsyncMock(), AsyncMock(), "test")
        view.client.allocator.explain.return_value = ExplainResponse()
        view.restrictions.read = AsyncMock(return_value=SimpleNamespace(closed=self.closed))
        view.nodes.store("node", project_node(listed_node()))
        self.recorder, members = Mock(), Members(view, Mock())
        requester = self.requester = Requester(
            view, members, Mock(), self.recorder, queue=Mock(), actions=Counter(), headroom={}
        )
        requester.waits, requester.ungate_all = Mock(), AsyncMock()
        requester.submit, requester.release = AsyncMock(return_value=[]), AsyncMock()
        self.requeuer = Requeuer(view, members, self.recorder, Counter(), BIND_SECONDS)
        self.members = members
        self.groups = groups.GroupScheduler(view, members, requester, self.requeuer, float("inf"))

    def add_job(self, name="job", *, pod=None, status=None, labels=None, notes=None, **spec):
        group = {naming.GROUP_LABEL: f"{name}-{name}"}
        pod_spec = {"schedulingGates": GATES, "containers": [container(cpu=1)], **(pod or {})}
        conditions = [{"type": "Suspended", "status": str(spec.get("suspend", False))}]
        labels = {naming.QUEUE_LABEL: "true", **(labels or {})}
        body = {
            "metadata": metadata(name, labels=labels, annotations=notes or {}),
            "spec": {"template": {"metadata": {"labels": group}, "spec": pod_spec}, **spec},
            "status": {"conditions": conditions, **(status or {})},
        }
        job = project_job(body, "test")
        self.view.jobs.cache.store(f"team/{name}", job)
        return job

    def add_pod(
        self, name, job, allocation=None, *, phase="Running", status=None, index="", cpu=1, **spec
    ):
        """Add a pod that is bound if it has an allocation, and gated otherwise."""
        notes = job.membership["annotations"] | {"batch.kubernetes.io/job-completion-index": index}
        if allocation:
            notes[naming.ALLOCATION_ANNOTATION] = str(allocation.id)
        spec |= {"nodeName": "node"} if allocation else {"schedulingGates": GATES}
        more = {
            "labels": job.membership["labels"],
            "annotations": notes,
            "ownerReferences": [{"uid": job.pod.uid, "controller": True}],
            "finalizers": [naming.JOB_FINALIZER],
        }
        body = {
            "metadata": metadata(name, **more),
            "spec": {"containers": [container(cpu=cpu)], **spec},
            "status": {"phase": phase, **(status or {})},
        }
        pod = self.view.project_pod(body)
        self.view.pods.store(pod.key, pod)
        return pod

    def fill_resource_quota(self, name):
        full = {"hard": {"pods": "1"}, "used": {"pods": "1"}}
        quota = project_resource_quota({"metadata": {"name": name}, "spec": full, "status": full})
        self.view.jobs.admission.quotas.cache.store(f"team/{name}", quota)

    def add_allocation(self, job, **fields):
        defaults = {"state": Allocation.STATE_LIVE, "resources": job.pod.resources}
        number = len(self.allocations) + 1
        allocation = Allocation(id=number, agent_id=job.pod.group, **defaults | fields)
        self.allocations.append(allocation)
        self.view.allocations.add(allocation, index=1)
        return allocation

    def grant(self, job, count, **fields):
        return [
            self.add_allocation(job, request_id=1, node_id="node", **fields) for _ in range(count)
        ]

    def queue(self, job, **fields):
        return self.add_allocation(job, state=Allocation.STATE_WAITING, waiting_count=1, **fields)

    def serve(self, job, after=0):
        self.now += after
        pods = self.members.active(job.pod.group)
        owned = {pod.allocation_id for pod in pods}
        spare = [each for each in self.allocations if each.id not in owned]
        self.run(self.groups.serve(job.pod.group, pods, self.allocations, spare))

    @property
    def request(self):
        return build_request(self.view, *self.requester.submit.call_args.args)

    @property
    def released(self):
        return {each.id for call in self.requester.release.call_args_list for each in call.args[1]}

    @property
    def events(self):
        return [call.args[1] for call in self.recorder.record.call_args_list]

    @property
    def patches(self):
        """The (object name, patch) of each write."""
        calls = self.view.api.patch.call_args_list
        return [(call.args[0].rpartition("/")[2], call.args[1]) for call in calls]


def listed_node():
    body = node_body("node", cpu=8)
    body["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    return body


@pytest.fixture
def controller(run, monkeypatch):
    return Controller(run, monkeypatch)


@pytest.mark.parametrize(("cpu", "is_kept"), [(2_000, True), (500, False)])
def test_request_that_covers_the_prediction_outlasts_a_restart(controller, cpu, is_kept):
    job = controller.add_job(pod=SANDBOXED, suspend=True)
    pending = controller.queue(job, resources=job.pod.resources | {"cpu": cpu})
    controller.serve(job)
    assert (pending.id not in controller.released) == is_kept


def test_job_whose_next_pod_exceeds_a_resource_quota_is_suspended(controller):
    controller.fill_resource_quota("q")
    job = controller.add_job(status={"failed": 1})
    controller.serve(job)
    assert controller.events == []
    controller.serve(job, after=groups.QUOTA_LAG_SECONDS)
    assert controller.events == ["WaitingForResourceQuota"]


@pytest.mark.parametrize(
    ("status", "is_kept"),
    [({}, True), ({"startTime": "", "active": 2}, True), ({"startTime": ""}, False)],
    ids=["not-tried", "created", "refused"],
)
def test_job_whose_pods_are_refused_gives_up_its_grant(controller, status, is_kept):
    job = controller.add_job(parallelism=2, status=status)
    controller.grant(job, 2)
    controller.serve(job)
    controller.serve(job, after=groups.REFUSED_SECONDS)
    assert controller.released == (set() if is_kept else {1, 2})


def test_resumed_job_has_no_request_until_its_pods_exist(controller):
    job = controller.add_job(status={"startTime": ""})
    controller.serve(job)
    controller.serve(job, after=2 * groups.BACK_OFF_MAX_SECONDS)
    assert controller.events == ["WaitingForPods"]
    assert not controller.requester.submit.called
    controller.add_pod("accepted", job)
    controller.serve(job)
    assert controller.requester.submit.called


@pytest.mark.parametrize(
    ("pods", "labels", "is_evicted"),
    [(1, {}, False), (2, {}, True), (2, {naming.PRIORITY_LABEL: "high"}, False)],
    ids=["incomplete", "accepted", "labelled"],
)
def test_victim_leaves_only_for_accepted_pods_and_no_label(controller, pods, labels, is_evicted):
    job = controller.add_job(parallelism=2, labels=labels)
    for number in range(pods):
        controller.add_pod(f"pod-{number}", job)
    request = controller.queue(job, priority=PRIORITY_HIGH)
    request.waiting_count = 2
    victim = Allocation(id=9, preemptor_id=request.id)
    allocator = controller.view.client.allocator
    allocator.get_many.return_value = [victim, request]
    review = PreemptorReview(controller.view, controller.members)
    assert controller.run(review.confirm(victim)) == is_evicted
    assert allocator.cancel.called == bool(labels)


@pytest.mark.parametrize(
    ("fields", "may_preempt"),
    [
        ({}, True),
        ({"labels": {naming.PRIORITY_LABEL: "critical"}}, False),
        ({"notes": {naming.FAILED_START_ANNOTATION: "true"}}, False),
    ],
)
def test_request_does_not_preempt_with_a_label_or_a_failed_start(controller, fields, may_preempt):
    controller.serve(controller.add_job(suspend=True, **fields))
    assert controller.request.terms.non_preempting != may_preempt


def test_grant_below_the_priority_class_is_exchanged(controller):
    job = controller.add_job(suspend=True, labels={naming.PRIORITY_LABEL: "low"})
    controller.grant(job, 1, priority=PRIORITY_LOW, fencing_token=1)
    controller.serve(job)
    assert controller.request.priority == PRIORITY_MEDIUM
    assert controller.released == {1}


@pytest.mark.parametrize(
    ("phase", "storage_class", "is_usable"),
    [("Bound", "", True), ("Pending", "on-demand", True), ("Pending", "mistyped", False)],
)
def test_job_has_no_request_until_its_claim_is_usable(controller, phase, storage_class, is_usable):
    volumes = controller.view.volumes
    volumes.claims.lists = volumes.classes.lists = 1
    volumes.classes.store("on-demand", True)
    job = controller.add_job(suspend=True, pod=MOUNT)
    controller.serve(job)
    assert controller.events == ["WaitingForVolume"]
    body = {"metadata": {}, "spec": {"storageClassName": storage_class}, "status": {"phase": phase}}
    volumes.claims.store("team/data", project_claim(body))
    controller.serve(job)
    assert controller.requester.submit.called == is_usable


def test_job_has_no_request_until_its_affinity_matches_a_pod(controller):
    job = controller.add_job(pod=NO_PEER)
    pod = controller.add_pod("pod", job, **NO_PEER)
    controller.serve(job)
    assert controller.events == ["WaitingForPeer"]
    assert not controller.requester.submit.called
    controller.requester.queue.reset_mock()
    peer = replace(pod, name="peer", uid="peer", group="", owner="", labels={"app": "absent"})
    controller.view.pods.store(peer.key, peer)
    controller.requester.queue.add.assert_any_call(job.pod.group)
    controller.serve(job)
    assert controller.requester.submit.called


@pytest.mark.parametrize("peer", ["job", "other"])
def test_affinity_may_name_a_queued_job(controller, peer):
    selector = {"matchLabels": {naming.GROUP_LABEL: f"{peer}-{peer}"}}
    affinity = {"podAffinity": {REQUIRED: [{"labelSelector": selector}]}}
    controller.add_job("other", suspend=True)
    controller.serve(controller.add_job(suspend=True, pod={"affinity": affinity}))
    assert controller.requester.submit.called


@pytest.mark.parametrize(("name", "may_preempt"), [("limit", False), ("raftalloc", True)])
def test_request_preempts_under_a_full_resource_quota_only_if_published(
    controller, name, may_preempt
):
    controller.view.client.allocator.explain.return_value = HAS_VICTIMS
    controller.fill_resource_quota(name)
    controller.serve(controller.add_job(suspend=True))
    assert controller.request.terms.non_preempting != may_preempt


def test_request_from_before_a_restart_is_replaced_once_it_has_room(controller):
    allocator = controller.view.client.allocator
    held_back = ExplainResponse(blockers=[{"code": "PREEMPTION", "rule": "non_preempting"}])
    allocator.explain.side_effect = lambda asked: held_back if asked.request_id else HAS_VICTIMS
    controller.fill_resource_quota("limit")
    job = controller.add_job(suspend=True)
    controller.queue(job)
    controller.serve(job)
    assert not allocator.cancel.called
    controller.view.jobs.admission.quotas.cache.store("team/limit", None)
    controller.serve(job)
    assert allocator.cancel.called


@pytest.mark.parametrize(("name", "may_preempt"), [("default-scheduler", True), ("typo", False)])
def test_pod_preempts_for_quota_only_with_a_known_scheduler(controller, name, may_preempt):
    controller.view.client.allocator.explain.return_value = HAS_VICTIMS
    pod = controller.add_pod("pod", controller.add_job(), schedulerName=name)
    review = controller.requester.handover._has_quota(pod.group, Approval([pod], "", made_at=0))
    assert controller.run(review) == may_preempt


@pytest.mark.parametrize(
    ("verdict", "priority"),
    [(ExplainResponse.VERDICT_FITS_NOW, PRIORITY_MEDIUM), (0, PRIORITY_HIGH)],
)
def test_label_raises_only_a_request_that_must_wait(controller, verdict, priority):
    controller.view.client.allocator.explain.return_value = ExplainResponse(verdict=verdict)
    job = controller.add_job(suspend=True, labels={naming.PRIORITY_LABEL: "high"})
    controller.serve(job)
    request = controller.request
    controller.run(controller.requester._drop_needless_raise(request, build_demand([job.pod])))
    assert request.priority == priority


def test_bind_timeout_starts_once_a_gang_is_partly_bound(controller):
    job = controller.add_job(parallelism=2)
    pods = [controller.add_pod(f"pod-{each.id}", job, each) for each in controller.grant(job, 2)]
    for pod in pods:
        unbound = replace(pod, node="", nominated="node", unschedulable="Insufficient cpu")
        controller.view.pods.store(pod.key, unbound)
    controller.serve(job)
    controller.serve(job, after=BIND_SECONDS)
    controller.view.pods.store(pods[0].key, pods[0])
    controller.serve(job)
    assert controller.events == []
    controller.serve(job, after=BIND_SECONDS)
    assert "Requeued" in controller.events
    ((_, patch),) = controller.patches
    assert naming.FAILED_START_ANNOTATION in patch["metadata"]["annotations"]


@pytest.mark.parametrize("cause", ["success", "cordon", "timeout"])
def test_sweep_gives_up_its_unused_grants(controller, cause):
    job = controller.add_job(parallelism=4, completions=20)
    first, second, *unused = controller.grant(job, 4)
    controller.add_pod("first", job, first)
    controller.add_pod("second", job, second)
    controller.serve(job)
    assert controller.released == set()
    if cause == "success":
        controller.add_pod("first", job, first, phase="Succeeded")
    if cause == "cordon":
        controller.closed.add("node")
    controller.serve(job, after=groups.CREATION_SECONDS if cause == "timeout" else 0)
    assert controller.released - {first.id} == {each.id for each in unused}


@pytest.mark.parametrize(("granted_ms", "is_kept"), [(61_000, True), (59_000, False)])
def test_grant_since_the_suspension_outlasts_a_restart(controller, granted_ms, is_kept):
    notes = {naming.QUEUED_ANNOTATION: "1970-01-01T00:01:00+00:00"}
    job = controller.add_job(suspend=True, status={"failed": 1}, notes=notes)
    (allocation,) = controller.grant(job, 1, granted_ms=granted_ms)
    controller.view.allocations.inherited.add(allocation.id)
    controller.serve(job)
    assert (allocation.id not in controller.released) == is_kept


@pytest.mark.parametrize("is_counted", [True, False])
def test_succeeded_index_is_repeated_only_if_its_job_never_counts_it(controller, is_counted):
    job = controller.add_job(parallelism=2, completions=9)
    first, second = controller.grant(job, 2)
    controller.add_pod("running", job, first, index="0")
    controller.add_pod("done", job, second, index="2", phase="Succeeded")
    repeat = controller.add_pod("repeat", job, index="2")
    controller.serve(job)
    assert not controller.groups.may_request_alone(repeat)
    status = {"completedIndexes": "1-2" if is_counted else "1"}
    job = controller.add_job(parallelism=2, completions=9, status=status)
    controller.serve(job, after=groups.CREATION_SECONDS)
    assert controller.actions.evict_untracked.called == is_counted
    assert controller.groups.may_request_alone(repeat) != is_counted


@pytest.mark.parametrize(("completions", "is_needed"), [(2, False), (3, True)])
def test_replacement_of_an_uncounted_success_starts_only_if_tasks_remain(
    controller, completions, is_needed
):
    notes = {naming.MIN_SIZE_ANNOTATION: "1"}
    job = controller.add_job(parallelism=2, completions=completions, notes=notes)
    first, second = controller.grant(job, 2)
    controller.add_pod("running", job, first)
    controller.add_pod("done", job, second, phase="Succeeded")
    replacement = controller.add_pod("replacement", job)
    controller.serve(job)
    assert controller.groups.may_request_alone(replacement) == is_needed


@pytest.mark.parametrize(("cpu", "count", "untracked"), [(7, 1, 0), (8, 1, 1), (4, 2, 1)])
def test_pods_are_untracked_only_without_room_and_a_refusal_is_passed_over(
    controller, cpu, count, untracked
):
    job = controller.add_job()
    controller.add_pod("victim", job, *controller.grant(job, 1))
    urgent = controller.add_pod("urgent", job, cpu=cpu, priority=1_000, **MOUNT)
    controller.actions.untrack.side_effect = ApiError(403, "denied")
    controller.run(controller.requester.tracking.prepare_victims(urgent, count, ()))
    assert controller.actions.untrack.call_count == untracked


def test_refused_requeue_is_reported_and_starts_no_delay(controller):
    job = controller.add_job()
    controller.add_pod("protected", job, *controller.grant(job, 1))
    controller.actions.evict.side_effect = ApiError(429, "Cannot evict pod.")
    with pytest.raises(ApiError):
        controller.run(controller.requeuer.requeue(job.pod.group, "A member was not replaced"))
    assert controller.events == ["EvictionBlocked"]
    assert controller.requeuer.delay(job.pod.group) == 0


@pytest.mark.parametrize("was_labelled", [True, False], ids=["label", "operator"])
def test_restart_resets_only_the_priority_of_a_removed_label(controller, was_labelled):
    notes = {naming.LABELLED_ANNOTATION: "true"} if was_labelled else {}
    job = controller.add_job(suspend=True, notes=notes)
    controller.queue(job, priority=PRIORITY_HIGH)
    controller.serve(job)
    controller.serve(job)
    calls = controller.view.client.queue.prioritize.call_args_list
    assert [call.args[0].priority for call in calls] == [PRIORITY_MEDIUM] * was_labelled


def test_priority_label_is_recorded(controller):
    job = controller.add_job(suspend=True, labels={naming.PRIORITY_LABEL: "high"})
    controller.queue(job)
    controller.serve(job)
    ((_, patch),) = controller.patches
    assert naming.LABELLED_ANNOTATION in patch["metadata"]["annotations"]


def test_similar_jobs_share_one_sample(controller):
    first = controller.add_job("first", pod=SANDBOXED, suspend=True)
    larger = SANDBOXED | {"containers": [container(cpu=3)]}
    second = controller.add_job("second", pod=larger, suspend=True)
    controller.serve(first)
    controller.serve(second)
    assert not controller.requester.submit.called
    controller.add_pod("sample", first, **OVERHEAD)
    for job in (first, second, second):
        controller.serve(job)
    assert [name for name, _ in controller.patches] == ["first"]
    demands = [call.args[1] for call in controller.requester.submit.call_args_list]
    assert [demand.resources["cpu"] for demand in demands] == [2_000, 4_000]


@pytest.mark.parametrize("is_open", [True, False])
def test_own_cordon_stays_during_a_maintenance_window(controller, monkeypatch, is_open):
    registered = fleet_pb2.Node(
        state=fleet_pb2.Node.STATE_CORDONED,
        attributes={naming.CLUSTER_ATTRIBUTE: "test", naming.CORDON_ATTRIBUTE: "unschedulable"},
        maintenance=[{"open": is_open}],
    )
    register = controller.view.client.fleet.register_node = AsyncMock()
    monkeypatch.setattr(discovery, "find_node", AsyncMock(return_value=registered))
    controller.view.nodes.problem = controller.view.pods.problem = ""
    nodes = discovery.NodeDiscovery(controller.view)
    nodes.queue = Mock()
    controller.run(nodes.reconcile("node"))
    assert controller.view.client.fleet.uncordon.called != is_open
    assert (
        naming.CORDON_ATTRIBUTE in register.call_args.args[0].merge.discovered.attributes
    ) == is_open
    assert nodes.queue.add_after.called == is_open


def test_survivor_waits_for_a_replacement_throughout_the_back_off(controller):
    rule = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
    job = controller.add_job(parallelism=2, completions=2, podFailurePolicy={"rules": [rule]})
    controller.add_pod("survivor", job, *controller.grant(job, 1))
    controller.serve(job)
    controller.serve(job, after=groups.BACK_OFF_MAX_SECONDS)
    assert "Requeued" not in controller.events
    controller.serve(job, after=BIND_SECONDS)
    assert "Requeued" in controller.events


@pytest.mark.parametrize("key", ["containerStatuses", "initContainerStatuses"])
@pytest.mark.parametrize("reason", ["ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"])
def test_only_a_lasting_image_error_requeues_a_job_by_default(controller, key, reason):
    job = controller.add_job()
    (allocation,) = controller.grant(job, 1)
    for current, seconds in (("PodInitializing", 3_600), ("ErrImagePull", BIND_SECONDS - 1)):
        controller.add_pod("pod", job, allocation, status=waiting_status(current, key))
        controller.serve(job)
        controller.serve(job, after=seconds)
    assert "Requeued" not in controller.events
    controller.add_pod("pod", job, allocation, status=waiting_status(reason, key))
    controller.serve(job, after=1)
    assert "Requeued" in controller.events
    ((_, patch),) = controller.patches
    assert patch["metadata"]["annotations"][naming.FAILED_START_ANNOTATION]


@pytest.mark.parametrize(
    ("code", "kind", "selector", "gives_way"),
    [
        ("QUOTA_EXCEEDED", "cpu", {}, True),
        ("NO_CAPACITY", "cpu", {}, True),
        ("NO_CAPACITY", "gpu", {}, False),
        ("NO_CAPACITY", "cpu", {"zone": "elsewhere"}, False),
    ],
)
def test_image_error_ends_healthy_pods_only_for_waiting_work(
    controller, code, kind, selector, gives_way
):
    waits = controller.requester.waits = WaitReporter(controller.view, Mock(), Mock())
    waits.queue = Mock()
    controller.requeuer.disruptions.find_refusals = AsyncMock(return_value={})
    job = controller.add_job(parallelism=2, completions=2)
    first, second = controller.grant(job, 2)
    ready = {"conditions": [{"type": "Ready", "status": "True"}]}
    controller.add_pod("healthy", job, first, status=ready)
    controller.add_pod("broken", job, second, status=waiting_status("ErrImagePull"))
    controller.serve(job)
    controller.serve(job, after=3_600)
    assert "Requeued" not in controller.events

    other = controller.add_job("other", pod={"nodeSelector": selector}).pod
    explanation = ExplainResponse(position=1, blockers=[{"code": code, "kind": kind}])
    controller.view.client.allocator.explain.return_value = explanation
    launcher = controller.add_job("launcher", pod={"nodeSelector": {"zone": "elsewhere"}}).pod
    waits.watch(other.group, [launcher, other])
    controller.run(waits._report(other.group, 3))
    controller.serve(job)
    assert ("Requeued" in controller.events) == gives_way


def test_ready_timeout_also_applies_to_an_image_error(controller):
    parts = controller.view, controller.members, controller.requester, controller.requeuer
    controller.groups = groups.GroupScheduler(*parts, ready_timeout=600)
    job = controller.add_job()
    controller.add_pod("pod", job, *controller.grant(job, 1), status=waiting_status("ErrImagePull"))
    controller.serve(job)
    controller.serve(job, after=599)
    assert "Requeued" not in controller.events
    controller.serve(job, after=1)
    assert "Requeued" in controller.events


def test_sweep_with_a_failed_start_requests_no_further_pod_until_that_is_cleared(controller):
    size = {"parallelism": 2, "completions": 9}
    job = controller.add_job(notes={naming.FAILED_START_ANNOTATION: "true"}, **size)
    controller.add_pod("first", job, *controller.grant(job, 1))
    second = controller.add_pod("second", job)
    controller.serve(job)
    assert controller.groups.may_request_alone(second) is False
    controller.serve(controller.add_job(**size))
    assert controller.groups.may_request_alone(second)


def test_victims_are_reviewed_only_once_the_watch_has_delivered_them_all(controller):
    view, job = controller.view, controller.add_job(parallelism=2, completions=9)
    victims = controller.grant(job, 2)
    pods = [controller.add_pod(f"pod-{each.id}", job, each) for each in victims]
    for victim in victims:
        victim.MergeFrom(Allocation(state=Allocation.STATE_PREEMPTING, preemptor_id=7))
    first, second = victims
    find_blocked = AsyncMock(return_value={})
    review = VictimReview(view, Mock(find_blocked=find_blocked))

    def deliver(event_type, victim, *, index, progress):
        view.client.allocator.get_many.return_value = [victim]
        event = {"type": event_type, "subject": victim.id, "index": index}
        response = events_pb2.WatchResponse(events=[event], index=progress)
        controller.run(view.allocations._apply(response))

    assert not controller.run(review.should_evict(first))
    deliver("Resized", first, index=2, progress=2)  # Its read already shows the notice.
    assert not controller.run(review.should_evict(first))
    deliver("Preempting", first, index=3, progress=2)
    assert not controller.run(review.should_evict(first))
    deliver("Preempting", second, index=3, progress=3)
    assert controller.run(review.should_evict(first))
    find_blocked.assert_awaited_once_with(pods)


@pytest.mark.parametrize(
    ("name", "has_rank"), [("services.a.b.raftalloc.io", False), ("urgent.raftalloc.io", True)]
)
def test_class_of_the_chart_gives_a_tenant_no_rank(controller, name, has_rank):
    job = controller.add_job()
    controller.add_pod("pod", job, priorityClassName=name, priority=1_000_000_000)
    controller.serve(job)
    assert (controller.request.priority != PRIORITY_MEDIUM) == has_rank
    assert bool(controller.request.terms.subpriority) == has_rank
