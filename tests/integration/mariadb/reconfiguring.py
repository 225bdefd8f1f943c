"""Changes a node's settings, and reads the warnings that follow."""

from dataclasses import replace


def warns(text):
    return lambda seen: any(text in each.message + each.remedy for each in seen.findings)


def configure(trio, **changes):
    for node in trio.nodes.values():
        node.settings = replace(node.settings, **changes)
        node.restart_agent()
