"""Ordinary workloads for the differential test. `$` stands for the name of the run."""

from collections import Counter
from typing import NamedTuple

from raftalloc.integrations.kubernetes.model.placement_rules import PREFERRED, REQUIRED
from tests.integrations.kubernetes.jobs import GPU_TAINT
from tools.support.kubernetes import devices
from tools.support.kubernetes.deployment import GATES
from tools.support.kubernetes.plane import container

ZONE, HOST = "topology.kubernetes.io/zone", "kubernetes.io/hostname"
PRIORITIES = (-10, 1_000, 5_000, 100_000)
QUEUED = {"raftalloc.io/queue": "true"}
APPS, CORE = "apis/apps/v1/namespaces/$", "api/v1/namespaces/$"


class Scenario(NamedTuple):
    """Each step has (path, body) pairs to create, and then the number of running pods by app.

    In place of a pair, a step can name an action: a method of the test's `Run`.
    `holds` gets the sorted node numbers of each app, and checks its constraints.
    """

    nodes: list
    steps: list
    holds: object = lambda _: True


def zones(names):
    return [{"labels": {ZONE: name}} for name in names]


def template(app, cpu=1, *, more=None, port=0, priority=0, group=0, gates=GATES, **spec):
    main = container(cpu=cpu, **(more or {}))
    main["ports"] = [{"containerPort": port, "hostPort": port}] if port else []
    metadata = {"labels": {"app": app}}
    if group:
        metadata["labels"]["raftalloc.io/group"] = "group"
        metadata["annotations"] = {"raftalloc.io/group-size": str(group)}
    if priority:
        spec["priorityClassName"] = f"value{priority}"
    spec |= {"schedulingGates": gates, "nodeSelector": {"run": "$"}, "containers": [main]}
    return {"metadata": metadata, "spec": spec}


def pod(app, *args, **options):
    body = template(app, *args, **options)
    body["metadata"]["generateName"] = f"{app}-"
    return f"{CORE}/pods", body


def waiting_status(reason, key="containerStatuses"):
    """Return the status in which a kubelet reports a container that has not started."""
    return {key: [{"name": "main", "state": {"waiting": {"reason": reason}}}]}


def named(path, name, **spec):
    return path, {"metadata": {"name": name}, "spec": spec}


def select(app):
    return {"matchLabels": {"app": app}}


def replicated(app, replicas, *args, kind="deployments", **options):
    body = template(app, *args, **options)
    return named(f"{APPS}/{kind}", app, replicas=replicas, selector=select(app), template=body)


def job(app, count, *args, **options):
    body, path = (
        template(app, *args, restartPolicy="Never", **options),
        "apis/batch/v1/namespaces/$/jobs",
    )
    return named(path, app, parallelism=count, completions=count, backoffLimit=0, template=body)


def queued_job(app, count, *args, suspend=True, label="", **options):
    path, body = job(app, count, *args, gates=[], **options)
    body["metadata"]["labels"], body["spec"]["suspend"] = QUEUED, suspend
    if label:
        body["metadata"]["labels"] = QUEUED | {"raftalloc.io/priority": label}
    return path, body


def sweep(app, count, *args, more_tasks=2, mode="NonIndexed", **options):
    """Return a queued Job whose minimum is 1, and that outlives a failed pod."""
    path, body = queued_job(app, count, *args, **options)
    body["spec"] |= {"completions": count + more_tasks, "backoffLimit": 6, "completionMode": mode}
    return path, body


def spread(app, key, when="DoNotSchedule"):
    rule = {"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": when}
    return {"topologySpreadConstraints": [rule | {"labelSelector": select(app)}]}


def relative(kind, app, key=HOST):
    return {"affinity": {kind: {REQUIRED: [{"topologyKey": key, "labelSelector": select(app)}]}}}


def in_zone(name):
    return {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [name]}]}


def volume(zone):
    shared = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    size, affinity = {"storage": "1Gi"}, {"required": {"nodeSelectorTerms": [in_zone(zone)]}}
    source = {"local": {"path": "/data"}, "nodeAffinity": affinity}
    return [
        named("api/v1/persistentvolumes", "$", capacity=size, **source, **shared),
        named(
            f"{CORE}/persistentvolumeclaims",
            "data",
            volumeName="$",
            resources={"requests": size},
            **shared,
        ),
    ]


def device(node):
    api, driver = "apis/resource.k8s.io/v1", "devices.example.com"
    pool = {"name": "$", "generation": 1, "resourceSliceCount": 1}
    requests = [{"name": "device", "exactly": {"deviceClassName": "$"}}]
    return [
        (devices.CLASSES, devices.class_body("$", f"device.driver == '{driver}'")),
        named(
            f"{api}/resourceslices",
            "$",
            driver=driver,
            nodeName=f"$-{node}",
            pool=pool,
            devices=[{"name": "a"}],
        ),
        named(f"{api}/namespaces/$/resourceclaims", "device", devices={"requests": requests}),
    ]


def gpu_slices(*models):
    """Return a slice for each node, given the models of its GPUs."""
    return [
        (devices.SLICES, devices.slice_body(f"$-{number}", map(devices.gpu, each)))
        for number, each in enumerate(models)
    ]


def gpu_template(*requests):
    return devices.template("$", "gpu", *requests)


def claiming(app, count, **request):
    """Return a Job whose pods each claim a GPU, after its template."""
    claims = devices.template("$", app, devices.request(**request))
    return [claims, job(app, count, **devices.from_template(app))]


def before_another_model(nodes, slices, first, running):
    """Return a scenario in which three pods claim `first`, under a quota of three GPUs, and then one an L4."""
    start = ["limit_gpus", *gpu_slices(*slices), *claiming("a", 3, model=first)]
    later = [*claiming("b", 1, model="L4"), "settle"]
    return Scenario(nodes, [([*start, "settle"], running), (later, running | {"b": 1})])


def once(nodes, objects, count, holds=lambda _: True):
    """Return a scenario of one step, in which `count` pods of the app `a` run."""
    return Scenario(nodes, [(objects, {"a": count})], lambda at: holds(at["a"]))


def beside_broken(broken, nodes, *setup):
    """Return a scenario in which urgent work that can never start arrives while the Job `a` runs."""
    start = [*setup, queued_job("a", 1, 8)]
    return Scenario(nodes, [(start, {"a": 1}), ([broken, "settle"], {"a": 1})])


def behind_broken(*setup, **fault):
    """Return a scenario in which the Job `a` arrives just after six urgent ones that can never start."""
    broken = [queued_job(f"b{number}", 1, 8, priority=5_000, **fault) for number in range(6)]
    return once(ONE, [*setup, *broken, queued_job("a", 1, 8)], 1)


def urgent_job(**options):
    return queued_job("b", 1, 8, priority=5_000, **options)


def is_distinct(nodes):
    return len(set(nodes)) == len(nodes)


def is_even(nodes):
    return set(Counter(nodes).values()) == {2}


ONE, TWO, THREE = zones("a"), zones("ab"), zones("abc")
MOUNT = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
CLAIM = {"resourceClaims": [{"name": "device", "resourceClaimName": "device"}]}
TAINTED = {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}
TOLERANT = {"tolerations": [{"key": "gpu", "operator": "Exists"}]}
PREFERS_C = {"nodeAffinity": {PREFERRED: [{"weight": 1, "preference": in_zone("c")}]}}
ONLY_A = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [in_zone("a")]}}}
B_OR_C = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [in_zone("b"), in_zone("c")]}}}
SIDECAR = container("sidecar", cpu=3) | {"restartPolicy": "Always"}
SERVICE = named(f"{CORE}/services", "a", selector={"app": "a"}, clusterIP="None")
BUDGET = named(
    "apis/policy/v1/namespaces/$/poddisruptionbudgets", "b", minAvailable=1, selector=select("b")
)
SANDBOX = (
    "apis/node.k8s.io/v1/runtimeclasses",
    {
        "metadata": {"name": "$"},
        "handler": "sandbox",
        "overhead": {"podFixed": {"cpu": "1"}},
        "scheduling": TOLERANT,
    },
)
NO_ACCOUNT = {"serviceAccountName": "mistyped"}
NO_PEER = relative("podAffinity", "absent")
FPGA = "example.com/fpga"
COMPLETE = (["complete_jobs"], {})
MIG = "nvidia.com/mig-1g.5gb"
PAIR = ["A100", "A100"]
PROFILES = ["1g.5gb", "3g.20gb", "1g.5gb"]
IS_NVIDIA = f"device.driver == '{devices.NVIDIA}'"
IS_T4 = devices.has_attribute("productName", "T4")
OWN_GPU = devices.from_template("gpu")
SHARED_GPU = devices.from_claim("gpu")
ONE_GPU = gpu_template(devices.request())
NAMED_GPU = devices.claim("$", "gpu", devices.request())

SCENARIOS = {
    "claimed-gpus": once(TWO, [*gpu_slices(PAIR, PAIR), ONE_GPU, replicated("a", 5, **OWN_GPU)], 4),
    "claimed-sweep": Scenario(
        ONE, [([*gpu_slices(PAIR), ONE_GPU, sweep("a", 3, **OWN_GPU)], {"a": 2}), COMPLETE]
    ),
    "claimed-by-all-pods": once(
        TWO, [*gpu_slices(["A100"]), NAMED_GPU, queued_job("a", 3, **SHARED_GPU)], 3
    ),
    "claimed-by-a-large-sweep": Scenario(
        ONE,
        [([*gpu_slices(["A100"]), NAMED_GPU, sweep("a", 3, 4, **SHARED_GPU)], {"a": 2}), COMPLETE],
    ),
    "claimed-model": once(
        TWO,
        [
            *gpu_slices(PAIR, ["T4"]),
            gpu_template(devices.request(model="T4")),
            job("a", 2, **OWN_GPU),
        ],
        1,
        [1].__eq__,
    ),
    "claimed-scarce-model": before_another_model(TWO, [["H100"], ["L4"] * 4], "H100", {"a": 1}),
    "claimed-mixed-node": before_another_model(ONE, [["L4", "H100", "L4"]], "H100", {"a": 1}),
    "claimed-mistyped-model": before_another_model(TWO, [["H100"], ["L4"] * 4], "h100", {}),
    "claimed-shorter-name": before_another_model(
        THREE, [["H200"], ["H200 NVL"] * 2, ["L4"]], "H200", {"a": 1}
    ),
    "claimed-model-sweep": Scenario(
        TWO,
        [
            (
                [
                    *gpu_slices(PAIR, ["T4"] * 2),
                    gpu_template(devices.request(model="T4")),
                    sweep("a", 3, **OWN_GPU),
                ],
                {"a": 2},
            ),
            COMPLETE,
        ],
    ),
    "claimed-profiles": Scenario(
        ONE,
        [
            (
                [
                    (devices.SLICES, devices.slice_body("$-0", map(devices.mig, PROFILES))),
                    *claiming("a", 3, device_class="mig.nvidia.com", profile="3g.20gb"),
                    *claiming("b", 2, device_class="mig.nvidia.com", profile="1g.5gb"),
                ],
                {"a": 1, "b": 2},
            )
        ],
    ),
    "claimed-two-models": once(
        ONE,
        [
            *gpu_slices(["H100", "L4", "L4"]),
            gpu_template(devices.request(model="H100"), devices.request(model="L4")),
            job("a", 2, **OWN_GPU),
        ],
        1,
    ),
    "claimed-by-a-class": once(
        TWO,
        [
            *gpu_slices(PAIR, ["T4"]),
            (devices.CLASSES, devices.class_body("$", f"{IS_NVIDIA} && {IS_T4}")),
            *claiming("a", 2, device_class="$"),
        ],
        1,
        [1].__eq__,
    ),
    "claimed-by-an-expression": once(
        TWO, [*gpu_slices(PAIR, ["T4"]), *claiming("a", 3, expression=f"!({IS_T4})")], 2
    ),
    "claimed-whole-nodes": once(
        TWO, [*gpu_slices(PAIR, ["T4"]), gpu_template(devices.ALL), job("a", 3, **OWN_GPU)], 2
    ),
    "claimed-fallback": once(
        ONE,
        [*gpu_slices(["T4"] * 3), gpu_template(devices.first_of(4, 2, 1)), job("a", 2, **OWN_GPU)],
        2,
    ),
    "claimed-beside-a-plugin": Scenario(
        [{}, {"gpu": 2}],
        [
            (
                [*gpu_slices(PAIR), ONE_GPU, job("a", 3, **OWN_GPU), job("b", 3, more={"gpu": 1})],
                {"a": 2, "b": 2},
            )
        ],
    ),
    "claimed-over-placeholder": Scenario(
        ONE,
        [
            ([*gpu_slices(PAIR), ONE_GPU, pod("a", 7, priority=-10, gates=[])], {"a": 1}),
            ([pod("b", 4, **OWN_GPU)], {"b": 1}),
        ],
    ),
    "claimed-no-template": beside_broken(urgent_job(**OWN_GPU), TWO, "limit_cpu"),
    "bare-pods": once(TWO, [pod("a")] * 3, 3),
    "default-spread": once(THREE, [replicated("a", 3)], 3, is_distinct),
    "service-spread": Scenario(
        THREE,
        [([SERVICE, pod("a")], {"a": 1}), ([pod("a")] * 2, {"a": 3})],
        lambda at: is_distinct(at["a"]),
    ),
    "hard-zone-spread": once(THREE, [replicated("a", 6, **spread("a", ZONE))], 6, is_even),
    "hard-host-spread": once(TWO, [job("a", 4, **spread("a", HOST))], 4, is_even),
    "soft-spread": once(
        THREE, [job("a", 3, **spread("a", ZONE, "ScheduleAnyway"))], 3, is_distinct
    ),
    "exactly-full": once(THREE, [replicated("a", 12, 2)], 12),
    "too-many": once(TWO, [replicated("a", 6, 4)], 4),
    "preferred-node": once(THREE, [pod("a", affinity=PREFERS_C)], 1, [2].__eq__),
    "either-zone": once(THREE, [job("a", 3, 8, affinity=B_OR_C)], 2, [1, 2].__eq__),
    "zonal-volume": once(
        zones("aaab"),
        [*volume("b"), replicated("a", 1, kind="statefulsets", **MOUNT)],
        1,
        [3].__eq__,
    ),
    "resource-claim": once(THREE, [*device(2), job("a", 1, **CLAIM)], 1, [2].__eq__),
    "anti-affinity": once(
        THREE, [replicated("a", 4, **relative("podAntiAffinity", "a"))], 3, is_distinct
    ),
    "host-ports": once(TWO, [pod("a", port=80)] * 3, 2, is_distinct),
    "group-host-ports": once(THREE, [job("a", 3, port=29500, group=3)], 3, is_distinct),
    "taints": once([TAINTED, {}], [job("a", 2, 8)], 1, [1].__eq__),
    "gpus": once([{"gpu": 2, **TAINTED}] * 2, [replicated("a", 5, more={"gpu": 1}, **TOLERANT)], 4),
    "time-sliced-gpus": once([{"gpu": 80}], [job("a", 6, more={"gpu": 16})], 5),
    "decimal-memory": once([{"memory": "4G"}], [job("a", 4, more={"memory": "1G"})], 4),
    "sidecars": once(ONE, [job("a", 3, initContainers=[SIDECAR])], 2),
    "cordoned-daemon": once(
        [{}, {"cordoned": True}], [replicated("a", None, kind="daemonsets")], 2
    ),
    "mig-and-whole-gpus": Scenario(
        [{"gpu": 1, MIG: 2}],
        [([job("a", 3, more={MIG: 1}), job("b", 2, more={"gpu": 1})], {"a": 2, "b": 1})],
    ),
    "pod-affinity": Scenario(
        THREE,
        [
            ([pod("a", 4), pod("b", affinity=PREFERS_C)], {"a": 1, "b": 1}),
            ([pod("c", **relative("podAffinity", "b"))], {"a": 1, "b": 1, "c": 1}),
        ],
        lambda at: at["b"] == at["c"],
    ),
    "urgent-host-port": Scenario(
        THREE,
        [([pod("a", port=80)], {"a": 1}), ([pod("b", port=80, priority=5_000)], {"a": 1, "b": 1})],
    ),
    "urgent-volume": Scenario(
        THREE,
        [
            ([*volume("a"), *[pod("a", 8)] * 3], {"a": 3}),
            (
                [replicated("b", 1, 8, kind="statefulsets", priority=5_000, **MOUNT)],
                {"a": 2, "b": 1},
            ),
        ],
        lambda at: at["b"] == [0],
    ),
    "urgent-repelled": Scenario(
        TWO,
        [
            ([pod("a", 8)], {"a": 1}),
            (
                [pod("b", 7), pod("c", priority=100_000, **relative("podAntiAffinity", "d"))],
                {"a": 1, "b": 1, "c": 1},
            ),
            ([pod("d", 7, priority=5_000)], {"b": 1, "c": 1, "d": 1}),
        ],
    ),
    "urgent-over-deployment": Scenario(
        TWO,
        [
            ([replicated("a", 4, 4)], {"a": 4}),
            ([pod("b", 4, port=80, priority=5_000)], {"a": 3, "b": 1}),
        ],
    ),
    "protected-victim": Scenario(
        TWO,
        [
            ([BUDGET, pod("a", 8)], {"a": 1}),
            ([pod("b", 8)], {"a": 1, "b": 1}),
            ([pod("c", 8, priority=5_000)], {"b": 1, "c": 1}),
        ],
    ),
    "priority-values": Scenario(
        TWO,
        [
            ([pod("a", 8, priority=1_000)], {"a": 1}),
            ([pod("b", 8, priority=5_000)], {"a": 1, "b": 1}),
            ([pod("c", 8, priority=100_000)], {"b": 1, "c": 1}),
        ],
    ),
    "placeholder": Scenario(
        TWO,
        [
            ([pod("a", 7, priority=-10, gates=[])], {"a": 1}),
            ([pod("b", 8)], {"a": 1, "b": 1}),
            ([pod("c", 4, priority=5_000)], {"b": 1, "c": 1}),
        ],
    ),
    "queued-zone-spread": once(THREE, [queued_job("a", 6, **spread("a", ZONE))], 6, is_even),
    "queued-affinity": once(THREE, [queued_job("a", 2, 8, affinity=B_OR_C)], 2, [1, 2].__eq__),
    "queued-unsuspended": once(TWO, [queued_job("a", 2, port=80, suspend=False)], 2, is_distinct),
    "queued-over-placeholder": Scenario(
        ONE,
        [([pod("a", 7, priority=-10, gates=[])], {"a": 1}), ([queued_job("b", 2, 4)], {"b": 2})],
    ),
    "sweep-deleted-node": Scenario(
        THREE, [([sweep("a", 3, 6)], {"a": 3}), (["delete_node"], {"a": 2}), COMPLETE]
    ),
    "sweep-drained-node": Scenario(
        THREE, [([sweep("a", 3, 6)], {"a": 3}), (["drain_node"], {"a": 2}), COMPLETE]
    ),
    "sweep-urgent-pod": Scenario(
        ONE,
        [([sweep("a", 8)], {"a": 8}), ([pod("b", priority=5_000)], {"a": 7, "b": 1}), COMPLETE],
    ),
    "indexed-sweep-urgent-host-port": Scenario(
        ONE,
        [
            ([sweep("a", 3, 2, mode="Indexed")], {"a": 3}),
            ([pod("b", 4, port=80, priority=5_000)], {"a": 2, "b": 1}),
            COMPLETE,
        ],
    ),
    "sweep-of-many-waves": Scenario(ONE, [([sweep("a", 3, 4, more_tasks=5)], {"a": 2}), COMPLETE]),
    "sweep-added-toleration": Scenario(
        [{"gpu": 2, "taints": [GPU_TAINT]}],
        [([sweep("a", 3, more={"gpu": 1})], {"a": 2}), COMPLETE],
    ),
    "queued-added-toleration": once(
        [{"gpu": 1}, {"gpu": 1, "taints": [GPU_TAINT]}], [queued_job("a", 2, more={"gpu": 1})], 2
    ),
    "sweep-runtime-class": Scenario(
        [TAINTED, {}], [([SANDBOX, sweep("a", 5, 3, runtimeClassName="$")], {"a": 4}), COMPLETE]
    ),
    "sweep-unreachable-node": Scenario(
        TWO,
        [
            (["limit_cpu", sweep("a", 2, 6)], {"a": 2}),
            (["add_node", "lose_node"], {"a": 2}),
            COMPLETE,
        ],
    ),
    "sweep-with-a-budget": Scenario(
        TWO,
        [
            ([BUDGET, *[pod("a", 4, affinity=ONLY_A)] * 2], {"a": 2}),
            ([sweep("b", 2, 4)], {"a": 2, "b": 2}),
            ([pod("c", 8, priority=5_000)], {"b": 2, "c": 1}),
            COMPLETE,
        ],
    ),
    "sweep-too-large": Scenario(ONE, [([sweep("a", 3, 4)], {"a": 2}), COMPLETE]),
    "sweep-from-zero": Scenario(
        [], [(["autoscale", sweep("a", 2, more={FPGA: 1})], {"a": 2}), COMPLETE]
    ),
    "rigid-from-zero": once([], ["autoscale", queued_job("a", 2, more={FPGA: 1})], 2, is_distinct),
    "no-account": beside_broken(urgent_job(**NO_ACCOUNT), ONE),
    "no-account-unsuspended": beside_broken(urgent_job(suspend=False, **NO_ACCOUNT), ONE),
    "no-account-group": beside_broken(job("b", 2, 4, group=2, priority=5_000, **NO_ACCOUNT), ONE),
    "no-account-full-quota": beside_broken(urgent_job(**NO_ACCOUNT), TWO, "limit_cpu"),
    "no-claim": beside_broken(urgent_job(**MOUNT), ONE),
    "no-claim-full-quota": beside_broken(urgent_job(**MOUNT), TWO, "limit_cpu"),
    "no-claim-pod-full-quota": beside_broken(
        pod("b", 8, priority=5_000, **MOUNT), TWO, "limit_cpu"
    ),
    "no-peer-full-quota": beside_broken(urgent_job(**NO_PEER), TWO, "limit_cpu"),
    "no-peer-pod-full-quota": beside_broken(
        pod("b", 8, priority=5_000, **NO_PEER), TWO, "limit_cpu"
    ),
    "no-scheduler-full-quota": beside_broken(
        urgent_job(schedulerName="mistyped"), TWO, "limit_cpu"
    ),
    "late-peer": Scenario(
        ONE,
        [([queued_job("a", 1, **NO_PEER), "settle"], {}), ([pod("absent")], {"a": 1, "absent": 1})],
    ),
    "behind-no-account": behind_broken(**NO_ACCOUNT),
    "behind-no-claim": behind_broken("limit_cpu", **MOUNT),
    "behind-no-scheduler": behind_broken(schedulerName="mistyped"),
    "behind-no-peer": behind_broken("limit_cpu", **NO_PEER),
    "zonal-volume-keeps-its-turn": Scenario(
        TWO,
        [
            ([*volume("a"), pod("a", 8, **MOUNT)], {"a": 1}),
            ([queued_job("b", 1, 8, **MOUNT), "settle"], {"a": 1}),
            ([queued_job("c", 1, 8)], {"a": 1, "c": 1}),
            (["queue_later_jobs", queued_job("d", 1, 8), "settle"], {"a": 1, "c": 1}),
            (["remove_a"], {"b": 1, "c": 1}),
        ],
    ),
    "label-does-not-preempt": Scenario(
        ONE,
        [
            ([*volume("a"), urgent_job(**MOUNT)], {"b": 1}),
            ([queued_job("c", 1, 8, label="critical"), "settle"], {"b": 1}),
        ],
    ),
    "label-makes-no-victim": Scenario(
        ONE, [([urgent_job(label="low")], {"b": 1}), ([pod("c", 8), "settle"], {"b": 1})]
    ),
    "label-leaves-the-class-to-preempt": Scenario(
        ONE,
        [
            ([pod("a", 8)], {"a": 1}),
            ([queued_job("c", 1, 8, label="critical"), "settle"], {"a": 1}),
            (["remove_a"], {"c": 1}),
            ([urgent_job(label="critical"), "settle"], {"b": 1}),
        ],
    ),
    "urgent-group": Scenario(
        THREE,
        [
            ([pod("a", 8)] * 3, {"a": 3}),
            ([job("b", 2, 8, group=2, priority=5_000)], {"a": 1, "b": 2}),
        ],
    ),
    "launcher-and-workers": Scenario(
        [{}, *[{"gpu": 8, **TAINTED}] * 2],
        [
            (
                [pod("a", group=3), job("b", 2, more={"gpu": 8}, group=3, **TOLERANT)],
                {"a": 1, "b": 2},
            )
        ],
        lambda at: at == {"a": [0], "b": [1, 2]},
    ),
    "group-over-placeholders": Scenario(
        TWO,
        [
            ([pod("a", 7, priority=-10, gates=[])] * 2, {"a": 2}),
            ([pod("b", 8, group=2)] * 2, {"b": 2}),
        ],
    ),
}
