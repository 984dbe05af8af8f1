"""The victim search of rules version 1, kept for rolling upgrades and replay.

Its decisions must never change, not even to fix a fault.
"""
