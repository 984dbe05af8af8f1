"""The reconcilers of nodes, pods and pod groups. Start with `scheduler`."""
