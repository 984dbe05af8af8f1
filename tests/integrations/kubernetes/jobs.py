"""Create and follow the Jobs of a `Site`."""

from tools.support.kubernetes.plane import eventually

GPU_TAINT = {"key": "nvidia.com/gpu", "value": "present", "effect": "NoSchedule"}
"""The API server adds the toleration to every pod that requests a GPU, as on GKE."""


def job_path(site, name=""):
    return f"apis/batch/v1/namespaces/{site.namespace}/jobs/{name}".rstrip("/")


def queue_job(site, name, count, *, pod=None, annotations=None, **spec):
    """Create a Job whose only mention of raftalloc is the label."""
    template = site.template(**{"schedulingGates": [], "restartPolicy": "Never"} | (pod or {}))
    spec = {"suspend": True, "parallelism": count, "completions": count, "backoffLimit": 0} | spec
    metadata = {"name": name, "labels": {"raftalloc.io/queue": "true"}, "annotations": annotations}
    site.plane.create(
        job_path(site), {"metadata": metadata, "spec": {"template": template, **spec}}
    )


def job_status(site, name):
    return site.plane.get(job_path(site, name))["status"]


def label_job(site, name, priority):
    labels = {"raftalloc.io/priority": priority}
    site.plane.patch(job_path(site, name), {"metadata": {"labels": labels}})


def running_jobs(site):
    return {name.rpartition("-")[0] for name in site.placed()}


def add_budget(site, job, *, minimum, allowed):
    """Protect a Job's pods, and wait until the budget has counted them."""
    path = f"apis/policy/v1/namespaces/{site.namespace}/poddisruptionbudgets"
    spec = {"minAvailable": minimum, "selector": {"matchLabels": {"job-name": job}}}
    site.plane.create(path, {"metadata": {"name": "keep"}, "spec": spec})
    eventually(
        lambda: site.plane.get(f"{path}/keep")["status"]["currentHealthy"] == minimum + allowed
    )


def has_condition(site, name, condition):
    conditions = job_status(site, name).get("conditions", ())
    return any((each["type"], each["status"]) == (condition, "True") for each in conditions)


def terminating(site):
    return {name for name, pod in site.pods().items() if "deletionTimestamp" in pod["metadata"]}


def finish(site):
    for name in site.placed():
        site.set_phase(name, "Succeeded")


def set_quota_owner(site, owner):
    site.plane.patch(site.path, {"metadata": {"labels": {"raftalloc.io/quota-owner": owner}}})


def await_resource_quota(site, name):
    eventually(lambda: (site.plane.get(f"{site.path}/resourcequotas/{name}") or {}).get("status"))
