"""`raftalloc pool`: manage shared, dedicated and elastic pools."""

from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import pools_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.pool import tables
from raftalloc.cli.commands.pool.options import MoveOptions, PoolName, PoolOptions, RemoveTemplate
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.cli.suggestions import closest_quota_names, reject_provider_capacity
from raftalloc.client.handles import pools
from raftalloc.client.model.pools import PoolChange
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

app = typer.Typer(no_args_is_help=True, help="Manage shared, dedicated and elastic pools.")


@app.command("list")
@read_command
def list_pools(connection: Connection) -> None:
    """List pools with their size and usage, including those that are only a node attribute."""
    show_list(connection, pools_pb2.ListPoolsRequest())


def show_list(connection: Connection, request: pools_pb2.ListPoolsRequest) -> None:
    """Fetch and print the pools."""
    response = connection.call(lambda client: client.pools.list_pools(request))
    connection.show(response, lambda: output.print_table(tables.pool_table(response.pools)))


@app.command("show")
@read_command
def show_pool(connection: Connection, name: PoolName) -> None:
    """Show a pool's settings, members, utilization and misplaced work."""
    request = pools_pb2.GetPoolRequest(name=name)
    response = connection.call(lambda client: client.pools.get_pool(request))
    connection.show(response, lambda: tables.print_details(response))


@app.command("create")
@cluster_command
def create(connection: Connection, name: PoolName, options: PoolOptions) -> None:
    """Define a pool of nodes and providers.

    Nodes join with `pool move`, or by registering with the attribute pool=POOL.
    With resources or --gpu, and --max, the pool is elastic: `raftalloc autoscale`
    adds and removes nodes of that size.
    """
    reject_provider_capacity(name, options.capacity or (), "capacity")
    change = options.to_change()
    response = connection.call(lambda client: pools.create(client, name, change))
    _show_change(connection, response, "created")


@app.command("update")
@cluster_command
def update(
    connection: Connection,
    name: PoolName,
    options: PoolOptions,
    remove_template: RemoveTemplate = False,
) -> None:
    """Change the given settings of a pool, keeping the others.

    Set a resource to 0 to remove it. --dedicated-to, --gpu and --attribute replace
    the whole list. Pass `none` to one of them, or to --policy, to clear it.
    """
    change = options.to_change(remove_template=remove_template)
    if change == PoolChange():
        raise InvalidRequest("", "no setting to change", "see `raftalloc pool update --help`")
    response = connection.call(lambda client: pools.update(client, name, change))
    _show_change(connection, response, "updated")


@app.command("move")
@cluster_command
def move(
    connection: Connection,
    options: MoveOptions,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the effects without changing anything.")
    ] = False,
) -> None:
    """Move nodes and providers to a pool, all or none.

    --running applies only to misplaced work: that of quotas which the new pool
    excludes, or that asked for another pool. `drain` migrates it when it fits
    elsewhere. `preempt` ends it after the grace period, and drains what is not
    preemptible. Reservations not allowed in the new pool move at once.
    """
    request = options.to_request()
    if not dry_run:
        response = connection.call(lambda client: client.pools.move_nodes(request))
        connection.show(response, lambda: tables.print_move(request, response))
        return
    timeout = max(connection.timeout, pools.DRY_RUN_TIMEOUT_S)
    outcome = connection.call(lambda client: pools.simulate_move(client, request, timeout=timeout))
    connection.show(outcome, lambda: tables.print_dry_run(request, outcome))


@app.command("delete")
@cluster_command
def delete(connection: Connection, name: PoolName) -> None:
    """Delete a pool that has no members, and that no request or reservation names."""
    request = pools_pb2.DeletePoolRequest(name=name)
    response = connection.call(lambda client: client.pools.delete_pool(request))
    note = f"index {response.index}"
    connection.show(response, lambda: output.print_line(f"pool {name} is deleted", note=note))


def _show_change(connection: Connection, response: pools_pb2.SetPoolResponse, verb: str) -> None:
    connection.show(response, lambda: tables.print_change(response, verb))
    if response.unknown_quotas:
        _warn_unknown_quotas(connection, response.unknown_quotas)


def _warn_unknown_quotas(connection: Connection, names: Sequence[str]) -> None:
    closest = connection.call(lambda client: closest_quota_names(client, names))
    for name in names:
        hint = f'did you mean "{closest[name]}"?' if name in closest else ""
        output.print_line(
            f"warning: quota {name} does not exist yet, so it admits only agents of exactly that type",
            note=hint,
            error=True,
        )
