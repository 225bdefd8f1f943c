"""Stamps the writes of a linked site and merges those of other sites.

All sites accept writes, and must end with the same rows in whatever order those arrive.
docs/contributors/protocols/merge.md has the protocol. `local_rows` turns a client's changes into
messages, `batch` checks the order of other sites' messages, and `remote_rows` applies them. Both
directions use the state of a row that `rows` defines.
"""
