"""The web dashboard that every node serves at /dashboard/. See docs/manual/monitoring.md."""
