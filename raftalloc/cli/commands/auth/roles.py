"""`raftalloc auth role`: built-in and custom roles."""

from typing import Annotated

import typer

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.cli import output
from raftalloc.cli.arguments import split_names
from raftalloc.cli.commands.auth.calls import change, fetch
from raftalloc.cli.connection import Connection, cluster_command, read_command

app = typer.Typer(no_args_is_help=True, help="List roles, and define custom ones.")
RoleName = Annotated[str, typer.Argument(metavar="ROLE", help="Role name.")]


@app.command("list")
@read_command
def list_roles(connection: Connection) -> None:
    """List the roles and their permissions."""
    roles = fetch(connection).roles
    if connection.as_json:
        output.show_json({"roles": [output.message_to_json(each) for each in roles]})
        return
    rows = (
        (each.name, "built-in" if each.built_in else "custom", ", ".join(each.permissions))
        for each in roles
    )
    output.print_table(output.table("roles", ("role", "type", "permissions"), rows))


@app.command("set")
@cluster_command
def set_role(
    connection: Connection,
    name: RoleName,
    permissions: Annotated[
        list[str],
        typer.Argument(metavar="PERMISSION", help="`auth role list` shows all, under admin."),
    ],
) -> None:
    """Create or replace a custom role. Its bindings change at once."""
    request = pb.SetRoleRequest(role=pb.Role(name=name, permissions=split_names(permissions)))
    change(connection, lambda client: client.access.set_role(request), f"role {name} is set")


@app.command("delete")
@cluster_command
def delete_role(connection: Connection, name: RoleName) -> None:
    """Delete a custom role that has no bindings."""
    request = pb.DeleteRoleRequest(name=name)
    change(connection, lambda client: client.access.delete_role(request), f"role {name} is deleted")
