"""Raft as a pure state machine. See docs/protocols/raft.md."""
