"""A cluster of real nodes on one machine, for development, tests, benchmarks and the demo."""
