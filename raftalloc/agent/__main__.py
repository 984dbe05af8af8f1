"""Run the node agent until SIGTERM or SIGINT: `python -m raftalloc.agent`.

Exit codes: 0 clean shutdown, 1 node rejected or cluster unreachable, 2 invalid arguments.
"""

import argparse
import asyncio
import json
import sys
from typing import TYPE_CHECKING

from google.protobuf.json_format import MessageToDict

from raftalloc.agent.runner import AgentRunner
from raftalloc.client.client import Client
from raftalloc.config import find_client_tls, load_config
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.values.quantities import parse_amount

if TYPE_CHECKING:
    from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the agent and return the exit code."""
    options = _build_parser().parse_args(arguments)
    try:
        asyncio.run(_run(options))
    except InvalidRequest as error:
        sys.stderr.write(f"raftalloc.agent: {error}\n")
        return 2
    except RaftallocError as error:
        sys.stderr.write(f"raftalloc.agent: {error}\n")
        return 1
    return 0


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m raftalloc.agent",
        description="Register this machine as a node and send heartbeats.",
    )
    target = parser.add_mutually_exclusive_group(required=True)
    target.add_argument("--endpoints", help="comma-separated replica addresses (host:port)")
    target.add_argument("--config", help="cluster.toml file to read replica addresses from")
    target.add_argument(
        "--show", action="store_true", help="print the node registration as JSON and exit"
    )
    parser.add_argument("--node-id", default="", help="node ID (default: the hostname)")
    parser.add_argument("--attribute", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument(
        "--capacity",
        action="append",
        default=[],
        metavar="KIND=AMOUNT",
        help="override a discovered capacity, such as disk=100 (GB); 0 omits the resource",
    )
    parser.add_argument(
        "--no-measure", action="store_true", help="do not report measured utilization"
    )
    parser.add_argument(
        "--disk-path", default="/", help="path on the filesystem to offer as disk (default: /)"
    )
    return parser


async def _run(options: argparse.Namespace) -> None:
    """Register the node and send heartbeats until a signal arrives."""
    runner = _build_runner(options)
    if options.show:
        document = MessageToDict(runner.preview(), preserving_proto_field_name=True)
        sys.stdout.write(json.dumps(document, indent=2, sort_keys=True) + "\n")
        return
    async with _build_client(options) as client:
        await runner.run(client)


def _build_client(options: argparse.Namespace) -> Client:
    if options.endpoints:
        endpoints = options.endpoints.split(",")
        return Client(endpoints, tls=find_client_tls(endpoints))
    config = load_config(options.config)
    return Client(config.endpoints(), tls=config.tls_files("client"))


def _build_runner(options: argparse.Namespace) -> AgentRunner:
    capacity = {
        kind: parse_amount(kind, amount, field=f"--capacity {kind}", allow_zero=True)
        for kind, amount in _parse_pairs(options.capacity, "--capacity")
    }
    return AgentRunner(
        node_id=options.node_id,
        attributes=dict(_parse_pairs(options.attribute, "--attribute")),
        capacity=capacity,
        disk_path=options.disk_path,
        measure=not options.no_measure,
    )


def _parse_pairs(arguments: Sequence[str], flag: str) -> list[tuple[str, str]]:
    """Split `KEY=VALUE` arguments. `flag` names the option in errors."""
    pairs = []
    for text in arguments:
        key, equals, value = text.partition("=")
        if not (key and equals):
            raise InvalidRequest(
                flag, f"{text[:60]!r} is not a key=value pair", f"use {flag} key=value"
            )
        pairs.append((key, value))
    return pairs


if __name__ == "__main__":
    sys.exit(main())
