"""The simulated world: virtual time, seeded randomness, disks, the network and the trace."""
