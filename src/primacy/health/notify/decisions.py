"""Decides which messages to send, and when to try a delivery again. No I/O and no clock.

The owner should hear of each problem once, and not of those that pass by themselves. The *ledger*
remembers what has been seen and sent. It is kept in the store, so that another node can continue.

- A *fault* lasts, like a replica that is down. It opens an *incident*, which is announced after
  `LASTING_S`, again when it changes or worsens, daily as a reminder, and when it is resolved. Time
  that planned work *excuses* does not count.
- An *occurrence* is over when it is seen, like a failover. It is announced once.

A *subject* says what either is about. It is recognised by its `identity`, which comes from the
finding's code, or else by its `topic`, the first words of its message. Each channel has an
*outbox*, and delivers from it in order.

A subject's `key` distinguishes it from all others, and its `rank` is its severity. A fault
`is_certain` if it cannot be a passing state, so it is announced at once. `ledger.now_s` is the
ledger's own clock, which advances only by `elapsed_s`. The *heartbeat* channel gets no messages,
only a regular sign that all is well.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from copy import deepcopy

from msgspec.structs import replace

from primacy.codes import FindingCode
from primacy.config.notify import Channel
from primacy.health.doctor.results import DAY_S, HOUR_S
from primacy.health.notify.observation import Fault, Observation, Occurrence
from primacy.operations.notify_records import Incident, Kind, Ledger, Message, Outbox, Subject

LASTING_S = 60.0
ENDED_S = 20.0
"""A fault that returns sooner than this has not ended."""
SETTLED_S = 10.0
"""An occurrence waits this long, because the cause of a failover is recorded after it."""
REMINDER_S = DAY_S
REPEATS_MAX = 3
REPEATS_WITHIN_S = 6 * HOUR_S
CALM_S = HOUR_S
"""A subject that has reached `REPEATS_MAX` announcements has to wait this long for the next."""
FORGOTTEN_S = 600.0
"""How long an occurrence is remembered as announced after it was last seen."""
INCIDENTS_MAX = 40
TOPICS_MAX = 5
"""After this many announcements of one incident, further changes of its subject are not sent."""
QUEUED_MAX = 50
HEARTBEAT_S = 60.0
RETRY_MIN_S = 5.0
RETRY_MAX_S = 300.0

FLAPPING = "This keeps returning, so its end will be reported only after an hour without it."


def decide(
    ledger: Ledger, observation: Observation, elapsed_s: float, channels: Collection[Channel]
) -> Ledger:
    """Return the next ledger, `elapsed_s` after the last one, with the new messages queued."""
    is_first = not ledger.wall_s
    ledger = deepcopy(ledger)
    ledger.now_s += elapsed_s
    ledger.wall_s = observation.wall_s
    ledger.outboxes = {channel: ledger.outboxes.get(channel, Outbox()) for channel in channels}
    ledger.announcements = [
        (key, at_s) for key, at_s in ledger.announcements if ledger.now_s - at_s < REPEATS_WITHIN_S
    ]
    _follow_occurrences(ledger, observation.occurrences, is_first=is_first)
    faults = _assign(ledger, observation.faults)
    for incident in list(ledger.incidents):
        subject = incident.subject
        # A fault that cannot be observed at present has not been resolved.
        is_unknown = subject.check in observation.unknown_checks
        is_unknown |= subject.node in observation.silent_nodes
        if fault := faults.get(incident.id):
            _note_presence(ledger, incident, fault, elapsed_s)
        elif not (is_unknown and incident.announced):
            _note_absence(ledger, incident, elapsed_s)
        incident.is_present = fault is not None
    return ledger


def _assign(ledger: Ledger, faults: Sequence[Fault]) -> dict[str, Fault]:
    """Return the faults by the id of their incident, and open an incident for each new one.

    A fault that takes the place of another, of the same check and node, continues its incident. A
    node that is down, then starts and then catches up is therefore one incident.
    """
    unassigned_faults = {fault.subject.key: fault for fault in faults}
    by_incident = {}
    for incident in ledger.incidents:
        if incident.subject.key in unassigned_faults:
            by_incident[incident.id] = unassigned_faults.pop(incident.subject.key)
    for fault in unassigned_faults.values():
        subject = fault.subject
        predecessors = [
            each
            for each in ledger.incidents
            if each.id not in by_incident
            and (each.subject.check, each.subject.node) == (subject.check, subject.node)
        ]
        if predecessors and not fault.is_certain:
            by_incident[predecessors[0].id] = fault
        elif len(ledger.incidents) < INCIDENTS_MAX:
            incident = Incident(id=_new_id(ledger), subject=subject, since_wall_s=ledger.wall_s)
            ledger.incidents.append(incident)
            by_incident[incident.id] = fault
    return by_incident


def _note_presence(ledger: Ledger, incident: Incident, fault: Fault, elapsed_s: float) -> None:
    """Update an incident whose fault was seen in this round, and announce it if that is due."""
    had_news = incident.is_present and _news(incident) is not None
    incident.subject = fault.subject
    incident.absent_s = 0.0
    news = _news(incident)
    if news is None:
        incident.lasted_s = 0.0
    # The fault says how much time is excused, and the incident how much of that has passed.
    elif incident.excused_s < fault.excused_s:
        incident.excused_s += elapsed_s
    elif had_news:
        incident.lasted_s += elapsed_s
    if news is not None and (incident.lasted_s >= LASTING_S or fault.is_certain):
        _announce(ledger, incident, news)
    elif incident.announced and ledger.now_s - incident.announced_at_s >= REMINDER_S:
        _announce(ledger, incident, "reminder")


def _news(incident: Incident) -> Kind | None:
    """Return the kind of message that the incident calls for, or None if it has been sent."""
    if incident.announced is None:
        return "problem"
    if incident.subject.rank > incident.announced_rank:
        return "worsened"
    identities = incident.announced_identities
    is_known = incident.subject.identity in identities
    return None if is_known or len(identities) >= TOPICS_MAX else "changed"


def _announce(ledger: Ledger, incident: Incident, kind: Kind) -> None:
    subject = incident.subject
    if kind == "problem":
        ledger.announcements.append((subject.key, ledger.now_s))
        incident.is_flapping = len(_announced_at_s(ledger, subject.key)) >= REPEATS_MAX
    if kind != "reminder":
        incident.announced_topics.append(subject.topic)
        incident.announced_identities.append(subject.identity)
    incident.announced = subject
    incident.announced_at_s = ledger.now_s
    incident.announced_rank = max(incident.announced_rank, subject.rank)
    incident.lasted_s = 0.0
    _queue(ledger, kind, incident, subject, FLAPPING if incident.is_flapping else "")


def _note_absence(ledger: Ledger, incident: Incident, elapsed_s: float) -> None:
    """Count the time without the fault, and end the incident once that is long enough."""
    if not incident.is_present:
        incident.absent_s += elapsed_s
    if incident.absent_s >= (CALM_S if incident.is_flapping else ENDED_S):
        ledger.incidents.remove(incident)
        if incident.announced is not None:
            _queue(ledger, "resolved", incident, replace(incident.announced, remedy=""))


def _follow_occurrences(
    ledger: Ledger, occurrences: Sequence[Occurrence], *, is_first: bool
) -> None:
    """Announce new occurrences, with one message for all that have the same subject.

    Those that the very first round sees are in the past, and are only remembered.
    """
    now_s = ledger.now_s
    # By id, `waiting` has when an unannounced occurrence was first seen, and `known` when an
    # announced one was last seen.
    waiting, ledger.waiting = ledger.waiting, {}
    groups: dict[str, list[Occurrence]] = defaultdict(list)
    for each in sorted(occurrences, key=lambda each: each.wall_s):
        if is_first or each.is_silent or each.id in ledger.known:
            ledger.known[each.id] = now_s
        else:
            ledger.waiting[each.id] = waiting.get(each.id, now_s)
            groups[each.subject.key].append(each)
    ledger.known = {key: at_s for key, at_s in ledger.known.items() if now_s - at_s < FORGOTTEN_S}
    for key, group in groups.items():
        earlier_s = _announced_at_s(ledger, key)
        is_frequent = len(earlier_s) >= REPEATS_MAX and now_s - earlier_s[-1] < CALM_S
        first, last = group[0], group[-1]
        if is_frequent or now_s - ledger.waiting[first.id] < SETTLED_S:
            continue
        ledger.announcements.append((key, now_s))
        ledger.known |= {each.id: now_s for each in group}
        incident = Incident(id=_new_id(ledger), subject=last.subject, since_wall_s=first.wall_s)
        note = f"This has happened {len(group)} times." if len(group) > 1 else ""
        _queue(ledger, last.kind, incident, last.subject, note)


def _announced_at_s(ledger: Ledger, key: str) -> list[float]:
    return [at_s for announced, at_s in ledger.announcements if announced == key]


def _new_id(ledger: Ledger) -> str:
    ledger.serial += 1
    return f"{ledger.sender}-{ledger.wall_s:.0f}-{ledger.serial}"


def _queue(
    ledger: Ledger, kind: Kind, incident: Incident, subject: Subject, note: str = ""
) -> None:
    """Add a message to the outboxes. A full outbox drops its oldest message."""
    message = Message(
        id=_new_id(ledger),
        incident=incident.id,
        kind=kind,
        subject=subject,
        since_wall_s=incident.since_wall_s,
        wall_s=ledger.wall_s,
        note=note,
    )
    for channel, outbox in ledger.outboxes.items():
        # A channel would deliver the news of its own failure only after its repair.
        is_about_itself = (subject.code, subject.item) == (FindingCode.DELIVERIES_FAILING, channel)
        if channel != "heartbeat" and not is_about_itself:
            if len(outbox.messages) >= QUEUED_MAX:
                outbox.dropped += 1
            outbox.messages = [*outbox.messages, message][-QUEUED_MAX:]


def due(ledger: Ledger, *, is_healthy: bool) -> dict[Channel, Message | None]:
    """Return what each channel should deliver now. A heartbeat has no message."""
    deliveries: dict[Channel, Message | None] = {}
    for channel, outbox in ledger.outboxes.items():
        if ledger.now_s < outbox.due_at_s:
            continue
        if channel == "heartbeat" and is_healthy:
            deliveries[channel] = None
        elif outbox.messages:
            message = outbox.messages[0]
            if outbox.dropped:
                lost = f"{outbox.dropped} earlier message(s) could not be delivered."
                message = replace(message, note=f"{message.note} {lost}".strip())
            deliveries[channel] = message
    return deliveries


def after_delivery(ledger: Ledger, channel: Channel, error: str) -> Ledger:
    """Return the ledger after an attempt on `channel`. `error` is empty if it succeeded."""
    outbox = ledger.outboxes[channel]
    is_heartbeat = channel == "heartbeat"
    if error:
        pause_s = RETRY_MIN_S * 2 ** min(outbox.failures, 16)
        outbox = replace(
            outbox,
            due_at_s=ledger.now_s + min(pause_s, HEARTBEAT_S if is_heartbeat else RETRY_MAX_S),
            failures=outbox.failures + 1,
            error=f"on {ledger.sender}, {error}",
            failing_since_wall_s=outbox.failing_since_wall_s or ledger.wall_s,
        )
    elif is_heartbeat:
        outbox = Outbox(due_at_s=ledger.now_s + HEARTBEAT_S)
    else:
        outbox = Outbox(messages=outbox.messages[1:])
    return replace(ledger, outboxes={**ledger.outboxes, channel: outbox})
