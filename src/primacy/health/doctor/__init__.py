"""`primacy doctor`: the checks, and the agent task that measures each node.

Each check is a pure function of the evidence that `operations/evidence.py` reads from the store.
"""
