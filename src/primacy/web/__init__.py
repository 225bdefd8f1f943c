"""The agent's HTTP server: management API, health checks, metrics and dashboard."""
