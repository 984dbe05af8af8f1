"""Request and result types of the Python API, and their protobuf conversions.

Start with `requests` and `results`. Callers use whole units (cores, GB) and seconds; messages use
canonical integer units and milliseconds. `quantities` and `times` convert between the two.
"""
