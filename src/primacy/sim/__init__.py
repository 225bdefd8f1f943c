"""A deterministic simulator that runs a whole cluster from one seed.

See `docs/contributors/simulator.md`.
"""
