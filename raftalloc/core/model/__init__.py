"""Value types of the state machine: commands, events, results and resource quantities.

Start with `commands` and `events`. Most of these records are storage formats; each module states
its compatibility rules.
"""
