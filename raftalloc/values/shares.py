"""Format a share in whole percent, as the UI's `percent` does."""

import math


def format_share(fraction: float) -> str:
    """Round halves up, but so that 0% means none and 100% means all."""
    if 0 < fraction < 0.01:
        return "<1%"
    percent = math.floor(fraction * 100 + 0.5)
    return f"{min(percent, 99) if fraction < 1 else percent}%"
