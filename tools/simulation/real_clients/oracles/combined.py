"""All oracles of one run."""

from typing import TYPE_CHECKING

from tools.simulation.real_clients.oracles.holders import HolderOracle
from tools.simulation.real_clients.oracles.keys import KeyOracle
from tools.simulation.real_clients.oracles.requests import RequestOracle

if TYPE_CHECKING:
    from tools.simulation.real_clients.oracles.base import Facts


class Oracles:
    def __init__(self, facts: Facts) -> None:
        self.facts = facts
        self.holders = HolderOracle(facts)
        self.requests = RequestOracle(facts)
        self.keys = KeyOracle(facts)

    def check_state(self) -> None:
        self.holders.check_blocks()
        self.requests.check_requests()
