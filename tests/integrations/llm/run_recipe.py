"""Run a recipe for each workflow in one process, because the frameworks are slow to import.

Usage: python run_recipe.py RECIPE WORKFLOW_ID...
"""

import os
import runpy
import sys


def stay_on_loopback(event, arguments):
    """Exit before a look-up of another host. A telemetry thread would swallow an exception."""
    if event == "socket.getaddrinfo" and arguments[0] not in ("127.0.0.1", b"127.0.0.1"):
        print(f"the recipe tried to reach {arguments[0]}", file=sys.stderr, flush=True)
        os._exit(3)


if __name__ == "__main__":
    sys.addaudithook(stay_on_loopback)
    _, recipe, *workflows = sys.argv
    for workflow in workflows:
        sys.argv = [recipe, "research", workflow]
        runpy.run_path(recipe, run_name="__main__")
