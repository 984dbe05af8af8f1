"""Parts shared by the exporters."""
