"""`primacy doctor`: the evidence, the checks, and the agent task that measures each node."""
