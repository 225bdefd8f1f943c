"""The router's session mode, which keeps a client's connection and moves it between servers.

To *move* a session is to log in to another server and to recreate the session's *state* there, such
as its settings and prepared statements. A session whose state is unknown or cannot be recreated is
ended instead. A *tracker* for each protocol follows the traffic, to know when the session is idle
and what it may have changed.

Before a switchover, the routers *drain* the primary: transactions may finish, but new requests are
held. A *follow-up* still passes, because it asks about the previous statement, for example for the
key of an inserted row.
"""
