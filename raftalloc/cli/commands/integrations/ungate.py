"""`raftalloc ungate`: start the Kubernetes pods and Jobs that still wait after uninstalling."""

import asyncio
import re
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.integrations.kubernetes import Kubeconfig
from raftalloc.cli.connection import local_command
from raftalloc.cli.extras import needs_extra
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.ungate import Plan


@local_command
def ungate(
    as_json: bool,
    kubeconfig: Kubeconfig = None,
    namespace: Annotated[
        str | None, typer.Option("--namespace", "-n", help="Default: all namespaces.")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Start the pods and Jobs that wait for an uninstalled controller.

    Removes the gate raftalloc.io/allocation and resumes queued Jobs, regardless of
    any quota. Names the workloads whose templates would add the gate again.
    It needs no raftalloc cluster, and is safe to repeat.
    """
    with needs_extra("ungate", "kubernetes", "lightkube", "httpx2", "msgspec"):
        from raftalloc.integrations.kubernetes.apiserver.api import Api
        from raftalloc.integrations.kubernetes.ungate import apply_changes, find_waiting

    if namespace is not None and not re.fullmatch("[a-z0-9-]{1,63}", namespace):
        remedy = "use lowercase letters, digits and '-'"
        raise InvalidRequest("namespace", f"{namespace!r:.80} is not a namespace", remedy)

    async def find() -> tuple[str, Plan]:
        async with aclosing(Api(kubeconfig)) as api:
            return api.server, await find_waiting(api, namespace or "")

    async def apply() -> list[str]:
        async with aclosing(Api(kubeconfig)) as api:
            return await apply_changes(api, plan.changes)

    server, plan = asyncio.run(find())
    for change in plan.changes:
        output.print_line(f"{change.action} {change.name}", error=as_json)
    if plan.changes and not yes:
        typer.confirm(f"Apply these changes on {server}?", err=True, abort=True)
    errors = asyncio.run(apply())
    _report(plan, errors, as_json=as_json)
    if any(errors):
        raise typer.Exit(int(output.Exit.FAILURE))


def _report(plan: Plan, errors: list[str], *, as_json: bool) -> None:
    results = list(zip(plan.changes, errors, strict=True))
    if as_json:
        changes = [{"object": c.name, "action": c.action, "error": error} for c, error in results]
        output.show_json({"changes": changes, "remaining": plan.remaining})
        return
    for change, error in results:
        if error:
            output.print_line(f"cannot {change.action} {change.name}: {error}", error=True)
    for name in plan.remaining:
        remedy = "repeat this command for them" if name.startswith("job/") else "edit its template"
        output.print_line(f"warning: later pods of {name} will wait; {remedy}", error=True)
    output.print_line(f"{output.pluralize(errors.count(''), 'change')} made")
