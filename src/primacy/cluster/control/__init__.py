"""Status queries and operator requests over a `Store`, shared by the CLI and the HTTP API."""
