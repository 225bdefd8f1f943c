"""Support for testing applications against a real local cluster."""
