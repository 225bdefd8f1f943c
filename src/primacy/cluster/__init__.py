"""The agent that manages a node's database: a pure planner and an executor for its actions."""
