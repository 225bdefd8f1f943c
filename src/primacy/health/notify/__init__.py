"""Notifications: the side process that sends the findings of `status` to the cluster's owner."""
