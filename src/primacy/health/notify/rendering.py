"""Writes a message as plain text, and as one JSON body that several chat services can show.

Slack and Mattermost show the field `text`, and Discord shows `content`, up to 2,000 characters.
ntfy shows the fields that the request's headers name, up to 4,096 bytes. Mattermost gives `type`,
`channel` and `priority` meanings of its own, so the body has no such fields.
"""

from collections.abc import Callable
from datetime import UTC, datetime

import msgspec

from primacy.cluster.control.display import when
from primacy.operations.notify_records import Kind, Message

MESSAGE_BYTES_MAX = 900
REMEDY_BYTES_MAX = 600
NOTE_BYTES_MAX = 160

HEADERS = {
    "Content-Type": "application/json",
    "X-Template": "yes",
    "X-Message": "{{.plain_text}}",
}

_TITLES: dict[Kind, str] = {
    "problem": "has a problem",
    "worsened": "has a problem that has become worse",
    "changed": "has a problem that has changed",
    "reminder": "still has a problem",
    "resolved": "no longer has this problem",
    "failover": "had an unplanned change of primary",
    "repair": "has made an automatic repair",
    "test": "is testing its notifications",
}
_INERT = str.maketrans({"`": "'", "<": "\u2039", ">": "\u203a", "@": "\uff20"})
"""Replaces the signs that would end a quotation or begin a link or a mention with similar ones.
Slack and Mattermost read the same field, but differ in their escapes."""


def clipped(text: str, bytes_max: int) -> str:
    """Return the text as one printable line of limited size."""
    line = "".join(each if each.isprintable() else " " for each in text[: bytes_max + 1])
    raw = line.encode()
    return line if len(raw) <= bytes_max else raw[: bytes_max - 3].decode(errors="ignore") + "..."


def plain_text(message: Message, cluster: str, sender: str) -> str:
    return _text(message, cluster, sender, str)


def json_body(message: Message, cluster: str, sender: str) -> bytes:
    subject = message.subject
    chat = _text(message, cluster, sender, lambda text: f"`{text.translate(_INERT)}`")
    fields: dict[str, object] = {
        "id": message.id,
        "incident": message.incident,
        "event": message.kind,
        "cluster": cluster,
        "node": subject.node,
        "check": subject.check,
        "code": subject.code,
        "cause_code": subject.cause_code,
        "severity": subject.severity,
        "message": subject.message,
        "remedy": subject.remedy,
        "since": _timestamp(message.since_wall_s),
        "time": _timestamp(message.wall_s),
        "sender": sender,
        "plain_text": plain_text(message, cluster, sender),
        "text": chat,
        "content": chat,
        "allowed_mentions": {"parse": []},
    }
    return msgspec.json.encode(fields)


def _text(message: Message, cluster: str, sender: str, quoted: Callable[[str], str]) -> str:
    """Return the message's lines, with `quoted` applied to the variable parts.

    Each line begins with fixed words, since `mail` can take a line for a command or a header.
    """
    subject = message.subject
    is_resolved = message.kind == "resolved"
    label = {"critical": "Critical", "warning": "Warning"}.get(subject.severity, "Message")
    parts = (
        ("Former problem" if is_resolved else label, clipped(subject.message, MESSAGE_BYTES_MAX)),
        ("Remedy", clipped(subject.remedy, REMEDY_BYTES_MAX)),
        ("Note", clipped(message.note, NOTE_BYTES_MAX)),
    )
    since = when(message.since_wall_s)
    if is_resolved:
        period = f"From {since} to {when(message.wall_s)}"
    else:
        period = (
            f"At {since}" if message.kind in ("failover", "repair", "test") else f"Since {since}"
        )
    lines = [f"The primacy cluster {cluster} {_TITLES[message.kind]}."]
    lines += [f"{name}: {quoted(text)}" for name, text in parts if text]
    return "\n".join([*lines, f"{period} UTC. Sent by node {sender}."])


def _timestamp(wall_s: float) -> str:
    return datetime.fromtimestamp(wall_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
