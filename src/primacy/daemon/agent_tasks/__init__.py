"""Background tasks of the agent, beside the failover loop in `primacy.cluster`."""
