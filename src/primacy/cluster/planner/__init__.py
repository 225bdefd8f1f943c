"""The planner: pure functions from a node's view of the cluster to its next action."""
