"""TCP connections between primacy's processes: listening, connecting and authentication."""
