"""The SQL wire protocol shared by the SQLite server, the driver and the router."""
