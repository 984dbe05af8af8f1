"""Event watches. Start with `streams`; `subscriptions` matches and buffers live events."""
