"""The long-running processes of a node: how the agent and the router are assembled and started."""
