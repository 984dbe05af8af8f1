"""Objects for dynamic resource allocation. kube-scheduler allocates from them without a driver."""

API = "apis/resource.k8s.io/v1"
CLASSES = f"{API}/deviceclasses"
SLICES = f"{API}/resourceslices"
NVIDIA = "gpu.nvidia.com"
ALL = {"exactly": {"deviceClassName": NVIDIA, "allocationMode": "All"}}


def has_attribute(name, value):
    return f"device.attributes['{NVIDIA}'].{name} == '{value}'"


def class_body(name, expression, **spec):
    selectors = [{"cel": {"expression": expression}}]
    return {"metadata": {"name": name}, "spec": {"selectors": selectors, **spec}}


def nvidia_class(device_type):
    expression = f"device.driver == '{NVIDIA}' && {has_attribute('type', device_type)}"
    return class_body(f"{device_type}.nvidia.com", expression)


def gpu(model="A100", memory="40Gi", **attributes):
    values = {"type": "gpu", "productName": model, **attributes}
    return {
        "attributes": {name: {"string": value} for name, value in values.items()},
        "capacity": {"memory": {"value": memory}},
    }


def mig(profile, model="A100"):
    return gpu(model, "5Gi", type="mig", profile=profile)


def slice_body(node, devices, *, driver=NVIDIA, generation=1):
    spec = {
        "driver": driver,
        "nodeName": node,
        "pool": {"name": node, "generation": generation, "resourceSliceCount": 1},
        "devices": [{"name": f"device-{number}", **each} for number, each in enumerate(devices)],
    }
    return {"metadata": {"name": f"{node}-{driver}-{generation}"}, "spec": spec}


def request(count=1, device_class=NVIDIA, *, model="", profile="", expression="", **fields):
    if model:
        expression = has_attribute("productName", model)
    if profile:
        expression = has_attribute("profile", profile)
    if expression:
        fields["selectors"] = [{"cel": {"expression": expression}}]
    return {"exactly": {"deviceClassName": device_class, "count": count, **fields}}


def first_of(*counts):
    options = [{"name": f"count-{count}", **request(count)["exactly"]} for count in counts]
    return {"firstAvailable": options}


def claim(namespace, name, *requests):
    """Return the path and body of a ResourceClaim."""
    named = [{"name": f"request-{number}", **each} for number, each in enumerate(requests)]
    body = {"metadata": {"name": name}, "spec": {"devices": {"requests": named}}}
    return f"{API}/namespaces/{namespace}/resourceclaims", body


def template(namespace, name, *requests):
    """Return the path and body of a ResourceClaimTemplate."""
    _, body = claim(namespace, name, *requests)
    body["spec"] = {"spec": body["spec"]}
    return f"{API}/namespaces/{namespace}/resourceclaimtemplates", body


def from_template(*names):
    """Return the fields of a pod's spec that give it a claim from each template."""
    return {"resourceClaims": [{"name": name, "resourceClaimTemplateName": name} for name in names]}


def from_claim(name):
    return {"resourceClaims": [{"name": name, "resourceClaimName": name}]}
