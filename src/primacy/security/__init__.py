"""Certificates, host bundles, users and the record of who changed the cluster."""
