"""Adding, removing, replacing and moving the nodes of a running cluster, and recovering one."""
