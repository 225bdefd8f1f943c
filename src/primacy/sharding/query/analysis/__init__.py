"""Determines what a statement refers to and which shards can contribute to it."""
