"""The invariants and linearizability checks that run during a simulation."""
