"""The Bully and Ring elections, which pick the highest-ranked node that answers.

They use no quorum and no disk. Each side of a network partition elects its own leader, so they
provide no fencing token and are never used to choose a database primary.
"""
