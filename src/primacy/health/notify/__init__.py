"""Notifications: the side process that sends the findings of `status` to the cluster's owner.

Every node runs a side process for notifications, so a slow receiver cannot delay a lease. One of
them is the sender. It runs the checks of `status`, and keeps the open problems and the waiting
messages in the store's key `cluster/notify/ledger`. Another node continues from that record once it
has not changed for 20 s.

A node that cannot use the store keeps a record of its own in memory, and reports the loss of the
majority and its end. If that node restarts meanwhile, it sends no resolution. The messages in the
store wait until the majority is back.
"""
