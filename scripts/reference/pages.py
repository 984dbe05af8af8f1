"""The reference pages of commands, configuration, events, errors and RPCs."""

import inspect
import re
import textwrap
from collections import Counter
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final, get_args

from raftalloc import errors
from raftalloc.api.v1 import options_pb2
from raftalloc.cli import help_page
from raftalloc.cli.output import EXIT_MEANINGS
from raftalloc.cli.registry import load_all
from raftalloc.core.model import events, rejections
from raftalloc.raft import membership
from raftalloc.server import status
from raftalloc.server.rpc import SERVICES
from scripts.reference import ROOT
from scripts.reference.markdown import Row, code_list, paragraphs, table

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

SHARED_OPTION_MIN_COMMANDS: Final = 3

# These constants have no description at run time. A code missing here fails the generator.
END_REASON_MEANINGS: Final = {
    events.RELEASED: "The allocation was released.",
    events.LEASE_EXPIRED: "The lease was not renewed in time.",
    events.DURATION_ENDED: "The requested duration elapsed.",
    events.NODE_REMOVED: "The node or provider was removed.",
    events.DRAINED: "The node's drain deadline passed.",
    events.RESERVATION_ENDED: "The reservation that it drew from ended.",
    events.CANCELLED: "The request was cancelled.",
    events.DEADLINE: "The request reached its maximum wait.",
    events.GANG_REDUCED: "The gang started without these members.",
    events.PREEMPTED: "The allocation was preempted.",
    events.MIGRATED: "The allocation was replaced by one on another node.",
    events.MIGRATION_UNDONE: "The migration that created this allocation was cancelled.",
    events.NODE_LOST: "Its node or provider was lost for longer than the lost-node timeout.",
    events.TERMINATED: "An operator terminated the allocation.",
}
SERVER_REJECTION_MEANINGS: Final = {
    status.NO_OTHER_REPLICA: "No other voter can take over leadership.",
    status.AUDIT_CHAIN_BROKEN: "Stored or archived events were altered, or cannot be decrypted.",
    status.UNKNOWN_PRICE: "The price to delete is not in the list.",
    status.OVERLOADED: "New work is refused, and other requests of the batch were retries.",
    membership.UNKNOWN_REPLICA: "The replica is not a member.",
    membership.REPLICA_EXISTS: "The replica is already a member.",
    membership.LAST_VOTER: "The change would remove the last voter.",
    membership.TOO_MANY_REPLICAS: "The cluster has the maximum number of replicas.",
    membership.QUORUM_AT_RISK: "Too few voters would be reachable after the change.",
    membership.CHANGE_UNDER_WAY: "Another membership change is in progress.",
    membership.REPLICA_LEADS: "The replica to replace is the leader and has not lost its data.",
}


def parse_docstring(cls: type) -> tuple[str, dict[str, str]]:
    """Split a class docstring into its description and its Attributes section."""
    summary, _, section = inspect.cleandoc(cls.__doc__ or "").partition("Attributes:\n")
    _, *parts = re.split(r"(?m)^ {4}(\w+):", section)
    return summary, dict(zip(parts[::2], parts[1::2], strict=True))


def attribute_list(attributes: Mapping[str, str]) -> str:
    """Format attributes for a table cell, one per line."""
    return "<br>".join(f"`{name}` {text}".strip() for name, text in attributes.items())


def walk_commands(commands: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every Typer group and command with its full name, depth first."""
    for name, command in commands.items():
        yield prefix + name, command
        yield from walk_commands(getattr(command, "commands", {}), f"{prefix}{name} ")


def parameter_row(parameter: Any) -> Row:
    """Return the syntax and description of an option or argument."""
    return f"`{help_page.format_syntax(parameter)}`", help_page.describe(parameter, quote="`")


def listed_parameters(command: Any) -> list[Any]:
    """Return the visible parameters. A command with examples starts as its help does."""
    first = help_page.common_options(command)
    if first:
        first = [each for each in command.params if each.param_type_name == "argument"] + first
    return [each for each in dict.fromkeys([*first, *command.params]) if not each.hidden]


def cli_page() -> Iterator[str]:
    """Yield the command reference, describing shared options once."""
    every_command = dict(walk_commands(load_all()))
    commands = {name: command for name, command in every_command.items() if not command.hidden}
    rows = {
        name: [parameter_row(parameter) for parameter in listed_parameters(command)]
        for name, command in commands.items()
    }
    uses = Counter(row for own in rows.values() for row in own if row[0].startswith("`-"))
    shared_rows = sorted(row for row, count in uses.items() if count >= SHARED_OPTION_MIN_COMMANDS)

    yield "# Command reference"
    yield "The [command line guide](../guides/cli.md) covers value formats and common tasks."
    yield ", ".join(f"[{name}](#raftalloc-{name})" for name in sorted(commands) if " " not in name)
    yield "## Exit codes"
    yield table(("Code", "Meaning"), ((str(int(c)), text) for c, text in EXIT_MEANINGS.items()))
    yield "## Shared options"
    yield "Each command lists the shared options that it accepts. All accept `--help`."
    yield table(("Option", "Description"), shared_rows)
    for name, command in commands.items():
        yield f"{'###' if ' ' in name else '##'} raftalloc {name}"
        description, _, examples = (command.help or "").partition(help_page.EXAMPLES_HEADING)
        yield from paragraphs(description)
        if examples:
            yield f"```sh\n{textwrap.dedent(examples)}\n```"
        yield from paragraphs(command.epilog or "")
        yield table(("Parameter", "Description"), (r for r in rows[name] if r not in shared_rows))
        if flags := [row[0].strip("`") for row in rows[name] if row in shared_rows]:
            yield f"Shared options: {code_list(flags)}."
    yield "## Other spellings"
    yield (
        "`--help` omits these commands, because others do the same. `submit --dry-run` is "
        "`explain`, and `apply` and `diff` accept their file without `-f`. The spellings of "
        "kubectl and Nomad also work, such as `get nodes` and `alloc stop 7`."
    )
    hidden = {name: command for name, command in every_command.items() if command.hidden}
    yield table(
        ("Command", "Description"),
        ((f"`{name}`", command.help.splitlines()[0]) for name, command in hidden.items()),
    )


def option_row(block: str) -> Row | None:
    """Parse a description, `Label: value` lines and a final `key = value` line, if present."""
    description, _, last = block.rpartition("\n")
    setting = re.fullmatch(r"(\S+) = (.+)", last)
    if not setting:
        return None
    label = re.compile(r"(?m)^(Unit|Range|Values|Default): (.+)$")
    facts = dict(label.findall(description))
    default = "" if "Required." in description else facts.get("Default", setting[2])
    allowed = " ".join(facts[name] for name in ("Values", "Range", "Unit") if name in facts)
    return f"`{setting[1]}`", default, allowed, label.sub("", description)


def configuration_page() -> Iterator[str]:
    """Yield the configuration reference from the comment blocks of cluster.toml."""
    yield "# Configuration reference"
    yield (
        "[`cluster.toml`](../../cluster.toml) is a complete example. Unknown keys are rejected. The "
        "environment variable `RAFTALLOC_<SECTION>_<OPTION>` overrides an option, except for the "
        "cluster id, replica addresses and quotas. See [Configure](../guides/configure.md) for YAML, "
        "`include`, `nodes`, `providers` and `policies`."
    )
    _, *sections = re.split(r"(?m)^(?=(?:# )?\[\S+\]$)", (ROOT / "cluster.toml").read_text("utf-8"))
    for section in sections:
        if "#" not in section:  # a further example of the previous section
            continue
        heading, _, body = re.sub(r"(?m)^# ?", "", section).strip().partition("\n")
        blocks = [(block, option_row(block)) for block in body.split("\n\n")]
        yield f"## `{heading}`"
        yield from paragraphs(blocks[0][0])
        yield table(("Option", "Default", "Values", "Description"), (r for _, r in blocks if r))
        yield from paragraphs("\n\n".join(block for block, row in blocks[1:] if not row))


def events_page() -> Iterator[str]:
    """Yield the event reference."""
    yield "# Event reference"
    yield "[Event streams](../api.md#event-streams) filter by type and return the fields in `detail_json`."
    rows = []
    for event in get_args(events.Event):
        summary, attributes = parse_docstring(event)
        documented = {field.name: attributes.get(field.name, "") for field in fields(event)}
        rows.append((f"`{event.__name__}`", summary, attribute_list(documented)))
    yield table(("Type", "Description", "Fields"), sorted(rows))
    yield "## End reasons"
    yield "The `reason` of an `Ended` or `Withdrawn` event is one of these:"
    yield table(
        ("Reason", "Meaning"), ((f"`{r}`", END_REASON_MEANINGS[r]) for r in events.END_REASONS)
    )
    yield (
        f"A reservation ends as `{events.COMPLETED}` when its window closes, as `{events.CANCELLED}`, "
        f"as `{events.BROKEN}` when its capacity is lost, as `{events.UNUSED}` after its idle timeout, "
        f"as `{events.REPLACED}` when its named reservation is changed, "
        f"or as `{events.EXPIRED}` if it is conditional and was not booked in time."
    )


def errors_page() -> Iterator[str]:
    """Yield the reference of rejection codes and exceptions."""
    yield "# Error reference"
    yield "Codes are stable, but messages may change. See also [API errors](../api.md#errors)."
    yield "## Rejections"
    specs = {spec.code: spec for spec in rejections.SPECS}
    yield table(
        ("Code", "gRPC status", "Meaning", "Remedy"),
        ((f"`{s.code}`", s.category, s.meaning, s.remedy) for s in specs.values()),
    )
    yield (
        "The Python client adds `KEY_IN_USE`, when `acquire` finds "
        "[another caller with its idempotency key](clients.md#callers-that-share-a-key). "
        "The SDK wrapper and the proxy add `UNMETERED_CALL`, when a cost budget covers a call "
        "[whose usage they cannot meter](llm.md)."
    )
    yield "## Other rejections"
    yield "These concern membership, the audit trail, prices and overload."
    yield table(
        ("Code", "gRPC status", "Meaning"),
        (
            (f"`{code}`", grpc_code.name, SERVER_REJECTION_MEANINGS[code])
            for code, grpc_code in status.STATUS_BY_REJECTION.items()
            if code not in specs
        ),
    )
    yield "## Exceptions"
    yield "These classes are defined in `raftalloc.errors`."
    rows = []
    for name, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, errors.RaftallocError):
            codes = (
                code.name
                for base, code in status.STATUS_BY_ERROR
                if base is not Exception and issubclass(cls, base)
            )
            grpc_status = "By code" if cls is errors.Rejected else next(codes, "")
            base_name = cls.__bases__[0].__name__
            summary, attributes = parse_docstring(cls)
            rows.append(
                (f"`{name}`", f"`{base_name}`", grpc_status, summary, attribute_list(attributes))
            )
    yield table(("Exception", "Base class", "gRPC status", "Description", "Attributes"), rows)


def proto_summary(source: str, declaration: str) -> str:
    """Return the first sentence of the comment above a declaration."""
    comment = re.search(rf"(?m)((?:^ *//.*\n)+) *{declaration}\b", source)
    if not comment:
        raise SystemExit(f"docs: {declaration} has no comment")
    text = " ".join(re.sub(r"(?m)^ *//", "", comment[1]).split())
    return re.split(r"(?<=\.) ", text)[0]


def rpcs_page() -> Iterator[str]:
    """Yield a table of RPCs for each service that a replica serves."""
    yield "# RPC reference"
    yield (
        "The [gRPC API](../api.md) page covers the conventions. "
        "[`options.proto`](../../protos/raftalloc/api/v1/options.proto) defines the routes, "
        "permissions and audit classes."
    )
    for service in SERVICES.values():
        source = (ROOT / "protos" / service.file.name).read_text("utf-8")
        body = source.partition(f"service {service.name} {{")[2]
        rows = []
        for method in service.methods:
            policy = method.GetOptions().Extensions[options_pb2.policy]
            values = (
                policy.Route.Name(policy.route),
                policy.Permission.Name(policy.permission),
                policy.Audit.Name(policy.audit),
            )
            name = f"`{service.name}.{method.name}`"
            summary = proto_summary(body, f"rpc {method.name}")
            rows.append((name, summary, *(value.partition("_")[2].lower() for value in values)))
        yield f"## [{service.name}](../../protos/{service.file.name})"
        yield proto_summary(source, f"service {service.name}")
        yield table(("RPC", "Description", "Route", "Permission", "Audit"), rows)
