"""Feeds the packets of a MySQL session to a tracker."""

from primacy.routing.moving.mysql.packets import Command, command, packet
from primacy.routing.moving.mysql.tracker import Tracker

OK = packet(1, b"\0\0\0\2\0\0\0")
FAILURE = packet(1, b"\xff\xa9\x04#HY000no")


def query(text):
    return command(Command.QUERY, text if isinstance(text, bytes) else text.encode())


def run(tracker, *statements):
    for statement in statements:
        if tracker.from_client(query(statement)):
            tracker.from_server(OK)
    return tracker


def facts_of(*statements):
    return run(Tracker(), *statements).commands.facts


def moved(*lost, tracker=None):
    tracker = tracker or Tracker()
    tracker.commands.previous.on_departure(lost)
    tracker.on_new_server()
    return tracker
