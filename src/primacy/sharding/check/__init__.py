"""Predicts what several shards would do with an application's statements, without running them."""
