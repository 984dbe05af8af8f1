"""Translate the `policies` section into queue options and quota defaults.

A policy that contradicts a `queue` option is an error. Python and the CLI apply the quota defaults
to quotas that they create, and other gRPC clients can read them from `GetQuotaUsage`.
"""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.config.options import Queue
from raftalloc.config.source import Section, env_var_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftalloc.config.source import Source

_BURST_DEFAULTS: Final = {"burst_period": "5m", "burst_priority": "critical"}


def queue_options(source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
    """Combine `queue` with the options that `policies` implies. Raises ConfigError on a conflict."""
    queue = dict(values.get("queue", {}))
    policies = values.get("policies", {})
    for key, option, value in _implied_options(policies, queue):
        is_overridden = env_var_name("queue", option) in source.environment
        if queue.setdefault(option, value) != value and not is_overridden:
            problem = f"contradicts queue.{option} = {queue[option]}"
            raise source.error(("policies", *key.split(".")), problem, "remove one of them")
    return queue


def quota_defaults(source: Source, values: Mapping[str, Any]) -> Section:
    """Return the settings that a quota has unless it sets its own."""
    settings = values.get("policies", {}).get("quotas", {})
    if settings.get("burst_allowance"):
        settings = _BURST_DEFAULTS | settings
    return Section("defaults", settings, ("policies", "quotas"), source)


def _implied_options(
    policies: Mapping[str, Any], queue: Mapping[str, Any]
) -> Iterator[tuple[str, str, object]]:
    """Yield (policy key, queue option, value)."""

    def mode(option: str, default: str, *, enabled: bool = True) -> tuple[str, str]:
        chosen = queue.get(option, "none")  # `queue` may choose among the enabled modes.
        return option, "none" if not enabled else default if chosen == "none" else chosen

    scheduling = policies.get("scheduling", {})
    throttling = policies.get("throttling", {})
    if "algorithm" in scheduling:
        yield "scheduling.algorithm", "order", scheduling["algorithm"]
    for option, default in (("preemption", "lower_priority"), ("backfill", Queue().backfill)):
        if (key := f"{option}_enabled") in scheduling:
            yield f"scheduling.{key}", *mode(option, default, enabled=scheduling[key])
    for key in ("grace_period", "burst_allowance"):  # Only reclaim enforces their deadlines.
        if policies.get("quotas", {}).get(key) is not None:
            yield f"quotas.{key}", *mode("reclaim", "own")
    for option in ("cpu_threshold", "memory_threshold"):
        if not throttling.get("enabled", True):
            yield "throttling.enabled", option, 0
        elif option in throttling:
            yield f"throttling.{option}", option, throttling[option]
