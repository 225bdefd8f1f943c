"""Raft as a pure state machine. See docs/contributors/protocols/raft.md."""
