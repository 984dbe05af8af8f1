"""The scheduling policy: `queue`, and the keys of `policies` that stand for its options."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final

from raftalloc.api.v1.queue_pb2 import SetQueueRequest
from raftalloc.client.client import Client
from raftalloc.client.model.queue import QueueSettings, build_set_queue_request
from raftalloc.config import Config
from raftalloc.config.options import Queue
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.core.state.queue.pending import FAIR_TREE_ORDERS
from raftalloc.server.convert.requests import parse_set_queue
from raftalloc.server.setup.handler import Context, Entries, Entry, Handler, Step

_SUSPICIOUS_PAST_WEIGHTS: Final = range(1, 11)
"""Negligible as thousandths, but typical arguments of `--past-weight`, which takes whole units."""


class QueueHandler(Handler[SetQueueRequest]):
    """Sets the options that the file names, and keeps the others."""

    section = "queue"
    permission = access.MANAGE_QUEUE

    def is_used(self, config: Config) -> bool:
        return bool(config.queue_keys)

    def parse(self, config: Config) -> Entries[SetQueueRequest]:
        options = {key: getattr(config.queue, key) for key in config.queue_keys}
        # Setting one way of forgetting usage turns off the other.
        if options.get("half_life_ms"):
            options["reset"] = "none"
        elif options.get("reset", "none") != "none":
            options["half_life_ms"] = 0
        with config.setup[self.section].locate_errors():
            request = _build_request(options)
            parse_set_queue(request)
        return {"": Entry(options, request)}

    async def read(self, client: Client) -> Entries[SetQueueRequest]:
        message = (await client.queue.get_queue()).settings
        names = QueueSettings.of(message)
        options = {
            each.name: getattr(names if isinstance(each.default, str) else message, each.name)
            for each in fields(Queue)
        }
        return {"": Entry(options, SetQueueRequest())}

    def resolve(
        self, wanted: Entries[SetQueueRequest], context: Context
    ) -> Entries[SetQueueRequest]:
        old = context.current[self.section][""].settings
        new = wanted[""].settings
        context.notes += queue_warnings(context.config)
        # During an upgrade, a replica rejects even the default of an option that it does not have.
        differing = {key: value for key, value in new.items() if value != old[key]}
        # Fair Tree would otherwise get its default half-life, although the file turns that off.
        is_fair_tree = parse_set_queue(wanted[""].request).order in FAIR_TREE_ORDERS
        if is_fair_tree and "half_life_ms" in new:
            differing["half_life_ms"] = new["half_life_ms"]
        return {"": Entry(old | new, _build_request(differing))}

    def export(self, entries: Entries[SetQueueRequest]) -> dict[str, Any]:
        return {self.section: entries[""].settings}

    def commands(self, requests: list[SetQueueRequest]) -> Iterable[Command]:
        return map(parse_set_queue, requests)

    def steps(
        self, changed: Entries[SetQueueRequest], deleted: Entries[SetQueueRequest], context: Context
    ) -> Iterator[Step]:
        yield Step([""], lambda client: client.queue.set_queue(changed[""].request))


def queue_warnings(config: Config) -> list[str]:
    """Describe valid queue options that probably do not mean what the author intended."""
    weight = config.queue.past_weight
    if weight not in _SUSPICIOUS_PAST_WEIGHTS:
        return []
    return [
        f"queue.past_weight is in thousandths, so {weight} means {weight / 1000:g}; "
        f"write {weight * 1000} for the effect of `--past-weight {weight}`"
    ]


def _build_request(options: Mapping[str, Any]) -> SetQueueRequest:
    arguments: dict[str, Any] = {
        key.removesuffix("_ms"): timedelta(milliseconds=value) if key.endswith("_ms") else value
        for key, value in options.items()
    }
    if "past_weight" in options:
        arguments["past_weight"] = Decimal(options["past_weight"]) / 1000
    return build_set_queue_request(**arguments)
