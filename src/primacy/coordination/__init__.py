"""Keys, leases, watches, locks and elections, on the embedded store or an outside service."""
