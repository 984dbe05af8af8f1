"""Decide a recorded log again under different settings and compare. Start with `runner`."""
