"""Custom resource kinds, GPU models and GPU cards. `quantities` has the built-in kinds and units."""
