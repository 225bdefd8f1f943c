"""The faults that the demo injects into processes, networks and disks.

Each fault is a coroutine that takes a `FaultContext` and the current primary. It repairs what it
broke before it returns, even after an error.
"""
