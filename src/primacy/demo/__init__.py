"""The demo: injects faults into a local cluster under write load and checks for lost writes."""
