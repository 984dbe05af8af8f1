"""Leader duties: proposing commands, firing timers and tracking nodes. Start with `proposer`."""
