"""The environment variables that describe a grant to the programs that use it."""

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2
from raftalloc.errors import Forbidden, Rejected
from raftalloc.values.quantities import vector_to_whole_units

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.client.client import Client

GRANTED: Final = "RAFTALLOC_GRANTED_"
SUPPLIER: Final = "RAFTALLOC_SUPPLIER_"
ATTRIBUTE: Final = "RAFTALLOC_ATTRIBUTE_"


def variable_name(prefix: str, name: str) -> str:
    return prefix + re.sub(r"[^A-Z0-9]", "_", name.upper())


def amount_variables(allocation: Allocation) -> dict[str, str]:
    """Return the allocation's identity and amounts."""
    amounts = vector_to_whole_units(allocation.resources)
    variables = {
        "RAFTALLOC_ALLOCATION_ID": str(allocation.id),
        "RAFTALLOC_FENCING_TOKEN": str(allocation.fencing_token),
    }
    variables |= {variable_name(GRANTED, kind): str(amount) for kind, amount in amounts.items()}
    if "memory" in amounts:
        variables[f"{GRANTED}MEMORY_MIB"] = str(round(amounts["memory"] * 1024))
    return variables


async def supplier_variables(client: Client, allocation: Allocation) -> dict[str, str]:
    """Return the supplier of each kind and, if it is a provider, its attributes."""
    variables = {}
    for kind, supplier in sorted(allocation.suppliers.items()):
        variables[variable_name(SUPPLIER, kind)] = supplier
        if supplier == allocation.node_id:
            continue
        with suppress(Forbidden, Rejected):  # The provider is hidden from the caller, or gone.
            response = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=supplier))
            for provider in response.nodes:
                for key, value in sorted(provider.attributes.items()):
                    variables[variable_name(ATTRIBUTE, f"{kind}_{key}")] = value
    return variables
