"""Node attributes that the cluster defines. Clients import these without the commands."""

from typing import Final

NODE_ID_KEY: Final = "node_id"
