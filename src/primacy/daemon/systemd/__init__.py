"""Generates and installs systemd units."""
