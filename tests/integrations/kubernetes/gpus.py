"""Give a `Site` GPUs through dynamic resource allocation, and compare both sides' accounts of them."""

from contextlib import ExitStack

from raftalloc.api.v1.reservations_pb2 import ListReservationsRequest, Reservation
from tests.integrations.kubernetes.site import WAITING, cli
from tools.support.kubernetes import devices
from tools.support.kubernetes.plane import eventually

ONE = devices.from_template("one")
TWO = devices.from_template("two")
URGENT = {"priorityClassName": "test-critical"}


def start(site, name, **spec):
    site.add_pod(name, **spec)
    return site.await_node(name)


class Gpus:
    def __init__(self, site):
        self.site = site
        self._cleanup = ExitStack()
        self.close = self._cleanup.close
        self.add_template("one", devices.request(1))
        self.add_template("two", devices.request(2))
        for device_type in ("gpu", "mig"):
            self.create(devices.CLASSES, devices.nvidia_class(device_type))

    def create(self, path, body):
        """Create a cluster-wide object for the length of the test, and return its path."""
        self.site.plane.create(path, body)
        created = f"{path}/{body['metadata']['name']}"
        self._cleanup.callback(self.site.plane.delete, created)
        return created

    def add_slice(self, node, cards, **options):
        return self.create(devices.SLICES, devices.slice_body(node, cards, **options))

    def add_node(self, *models, **options):
        node = self.site.add_node(**options)
        self.add_slice(node, map(devices.gpu, models))
        self.await_models(node, *models)
        return node

    def add_template(self, name, *requests):
        self.site.create(*devices.template("$", name, *requests))
        return devices.from_template(name)

    def add_claim(self, name, *requests):
        self.site.create(*devices.claim("$", name, *requests))
        return devices.from_claim(name)

    def limit(self, count, kind="gpu"):
        cli(self.site.system, f"quota set {self.site.namespace} {kind}={count}")

    def reserve(self, amounts, suffix=""):
        """Open a reservation from which the namespace's pods draw, for the length of the test."""
        system, team = self.site.system, self.site.namespace
        terms = f"--type {team} --shared-with {team} --start earliest --duration 1h"
        cli(system, f"reservation create {team}{suffix} {amounts} {terms}")

        def read():
            query = ListReservationsRequest(workflow_id=team + suffix)
            return system.run(system.client.reservations.list(query)).reservations[0]

        self._cleanup.callback(cli, system, f"reservation cancel {read().id}")
        eventually(lambda: read().state == Reservation.STATE_OPEN)

    def await_models(self, node, *models):
        eventually(
            lambda: sorted(each.model for each in self.site.node(node).devices) == sorted(models)
        )

    def used_models(self):
        nodes = map(self.site.node, self.site.nodes)
        return sorted(each.model for node in nodes for each in node.devices if each.used)

    def charged(self):
        granted = (each for each in self.site.allocations() if each.state != WAITING)
        return sum(each.resources.get("gpu", 0) for each in granted) / 1000

    def claimed(self):
        """Return the number of devices in the statuses of the claims."""
        path = f"{devices.API}/namespaces/{self.site.namespace}/resourceclaims"
        statuses = (claim["status"] for claim in self.site.plane.get(path)["items"])
        return sum(
            len(each["allocation"]["devices"]["results"])
            for each in statuses
            if "allocation" in each
        )

    def await_charge(self, count):
        eventually(lambda: self.charged() == self.claimed() == len(self.used_models()) == count)
