"""Stamps the writes of a linked site and merges those of other sites."""
