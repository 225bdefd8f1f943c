"""Support for the frameworks that applications are written in."""
