"""Runs a consensus member on real disks and sockets, with its log and snapshots."""
