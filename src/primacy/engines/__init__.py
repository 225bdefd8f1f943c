"""The interface between the agent and a database, and its implementation for each engine."""
