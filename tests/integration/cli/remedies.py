"""Finds the remedy that `status` prints for a finding, and follows it."""

import re

from tests.integration.security.support import cli
from tests.polling import until


def remedies(cluster, message):
    findings = cli(cluster, "status", code=None)["findings"]
    return [each["remedy"] for each in findings if message in each["message"]]


def remedy_for(cluster, message):
    return until(lambda: remedies(cluster, message), message)[0]


def assert_gone(cluster, *messages):
    until(lambda: not any(remedies(cluster, each) for each in messages), f"no {messages}")


def run_commands(cluster, text):
    commands = [each.split() for each in re.findall("`primacy ([^`]+)`", text)]
    assert commands, text
    for words in commands:
        cli(cluster, *words, *["--yes"] * (words[0] == "drill"))


def follow(cluster, message):
    run_commands(cluster, remedy_for(cluster, message))
    assert_gone(cluster, message)
