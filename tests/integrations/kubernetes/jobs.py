"""Create and follow the Jobs of a `Site`."""

from tools.support.kubernetes.plane import eventually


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


def has_condition(site, name, condition):
    conditions = site.plane.get(job_path(site, name))["status"].get("conditions", ())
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
