"""Gives a new server connection a session's settings and role, and compares the result.

It calls functions by their OIDs. That needs no parser or planner, which cost a new server process
more than its login does, and cannot depend on the search path.

The order matters:

1. Undo what the login has done: its triggers, its default role and its client encoding.
2. Set the ordinary settings. Those that are denied are tried under the session's other roles.
3. Set the authorization and the role, and check that the role is still the same one.
4. Set the timeouts and the encoding, which would have disturbed the earlier calls.

The parameter `first` always has the assignments that must precede a function's own calls.

A *custom* setting has a dot in its name, as in `app.user`. A setting's `Origin` is SESSION if the
client has set it, LOGIN for a default of its role or database, and ELSEWHERE if the server does not
say. `backend.call` returns for each call its result, or a `Report` of its error.
"""

from collections.abc import Collection, Set
from dataclasses import dataclass

from primacy.routing.moving.postgresql.activity import text
from primacy.routing.moving.postgresql.probe import Probe, ProbeFailed, query, text_encoding
from primacy.routing.moving.postgresql.requests import Requests
from primacy.routing.moving.postgresql.state import ENCODING, Origin, State, read_state
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import Backend
from primacy.routing.pgwire.messages import Report

# The OIDs of these built-in functions are the same in all versions.
_CURRENT_USER, _SET_CONFIG, _CURRENT_SETTING, _TO_REGROLE = 745, 2078, 3294, 4093
_CANCELLED, _PERMISSION_DENIED = "57014", "42501"
_LOGIN = b"""
SELECT DISTINCT lower(split_part(setting, '=', 1))
FROM pg_db_role_setting, unnest(setconfig) setting
WHERE setrole IN (0, (SELECT usesysid FROM pg_stat_get_activity(pg_backend_pid())))
  AND setdatabase IN (0, (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())))
UNION ALL SELECT '' FROM pg_event_trigger WHERE evtevent = 'login' AND evtenabled <> 'D'
"""
"""Lists the settings that have a default for this login. An empty name stands for a login
trigger."""

Values = dict[bytes, bytes | None]
"""Settings by name. None stands for a custom setting that is defined, but has no value."""


@dataclass(frozen=True, slots=True)
class Login:
    """What a login does by itself for one role in one database."""

    defaults: frozenset[bytes]
    """The settings that ALTER ROLE and ALTER DATABASE give it."""
    runs_code: bool


async def read_login(backend: Backend) -> Login:
    """Ask what a login does on this server. Raises `ConnectionAbortedError` on failure."""
    try:
        names = frozenset(name for (name,) in await Probe(backend, None).rows(query(_LOGIN)))
    except ProbeFailed as error:
        raise ConnectionAbortedError(str(error)) from None
    return Login(names - {b""}, runs_code=b"" in names)


async def restore_state(
    backend: Backend, state: State, login: Login, configured: Set[bytes], roles: Collection[bytes]
) -> None:
    """Raises `Unmovable` if the server refuses a part, or ends up with another state.

    `configured` names custom settings of the server's configuration, and `roles` those that the
    session has assumed.
    """
    if login.runs_code:
        result = await backend.run(messages.parse(b"", b"DISCARD ALL") + messages.execute(b""))
        _accepted(result.error)
    first: Values = {b"role": b"none"} if b"role" in login.defaults else {}
    if backend.parameters.get(ENCODING) != (encoding := text_encoding(backend)):
        first[ENCODING] = encoding
    wanted = await _wanted_values(backend, state, login, configured, first)
    timeouts = {name: wanted.pop(name) for name in list(wanted) if _interrupts(name)}
    last: Values = {b"role": state.role}
    if backend.parameters.get(b"session_authorization") != state.authorization:
        last = {b"session_authorization": state.authorization, **last}
    # The first round runs as the login's own user. Each later one first assumes a role, and tries
    # what is still denied. After the last, a denial is an error.
    for role in (state.role, *roles):  # It may have set something with another role's rights.
        if not (wanted := await _set_permitted(backend, wanted, first)):
            break
        first = {b"role": role}
    else:
        await _set(backend, wanted, first)
    after = {**timeouts, **({} if state.encoding == encoding else {ENCODING: state.encoding})}
    await _finish(backend, state, last, after)
    if login.runs_code:
        await _compare_all(backend, state)


async def _wanted_values(
    backend: Backend, state: State, login: Login, configured: Set[bytes], first: Values
) -> Values:
    """Return the settings to assign on the new server.

    They are those that the session has set, and the defaults of its role or database that have
    changed since its login. Values from the configuration follow the new server.
    """
    wanted: Values = {
        name: value for name, value, origin in state.settings if origin is Origin.SESSION
    }
    inherited = {each.name: each for each in state.settings if each.origin is not Origin.SESSION}
    inherited = {
        name: each
        for name, each in inherited.items()
        if b"." in name or name in login.defaults or each.origin is Origin.LOGIN
    }
    if inherited:
        calls = [*_assignments(first), *map(_reading, inherited)]
        current = (await backend.call(calls))[len(first) :]
        for (name, value, origin), now in zip(inherited.values(), current, strict=True):
            is_kept = origin is Origin.LOGIN or name in login.defaults
            # The new server lacks this custom setting. Define it, but leave out a value that came
            # from the former server's configuration.
            if now is None and not is_kept:
                wanted[name] = value if value and name not in configured else None
            elif is_kept and now != value:
                wanted[name] = value
    # A default that was added after the session's login must not apply to it. `baseline` has the
    # former server's own values, as `name=value` joined by \1.
    added = login.defaults - {each.name for each in state.settings}
    pairs = (each.partition(b"=") for each in state.baseline.split(b"\1")) if added else ()
    former = {name.lower(): value for name, _, value in pairs}
    for name in added - {ENCODING}:
        if name in former or (b"." in name and name not in state.listed):
            wanted[name] = former.get(name, b"")  # A custom setting cannot be removed.
    return wanted


def _interrupts(name: bytes) -> bool:
    """Whether a setting could disturb the router's own calls, and so has to be set last."""
    is_timeout = name.endswith(b"_timeout") and b"." not in name and name != b"deadlock_timeout"
    return is_timeout or name.startswith((b"default_transaction_", b"exit_on_error"))


def _reading(name: bytes) -> bytes:
    """Return a call of `current_setting(name, true)`, which gives NULL for an unknown name."""
    return messages.function_call(_CURRENT_SETTING, name, b"t")


def _assignments(values: Values) -> list[bytes]:
    """Return a call of `set_config(name, value, false)` for each value."""
    return [messages.function_call(_SET_CONFIG, *each, b"f") for each in values.items()]


async def _set_permitted(backend: Backend, values: Values, first: Values) -> Values:
    """Assign the values, and return those that the current role may not set."""
    if not values and not first:
        return {}
    answers = (await backend.call(_assignments(first) + _assignments(values)))[len(first) :]
    denied = {}
    for (name, value), answer in zip(values.items(), answers, strict=True):
        if isinstance(answer, Report) and answer.sqlstate == _PERMISSION_DENIED:
            denied[name] = value
        else:
            _compare(name, value, answer)
    return denied


async def _set(backend: Backend, values: Values, first: Values) -> None:
    """Assign the values, and raise `Unmovable` if any is refused."""
    answers = (await backend.call(_assignments(first) + _assignments(values)))[len(first) :]
    for (name, value), answer in zip(values.items(), answers, strict=True):
        _compare(name, value, answer)


async def _finish(backend: Backend, state: State, identity: Values, after: Values) -> None:
    """Carry out steps 3 and 4, by assigning `identity` and then `after`."""
    quoted = b'"%b"' % state.user.replace(b'"', b'""')
    questions = [
        messages.function_call(_CURRENT_USER),
        messages.function_call(_TO_REGROLE, quoted, is_result_binary=True),
    ]
    answers = await backend.call([*_assignments(identity), *questions, *_assignments(after)])
    user, oid = answers[len(identity) : len(identity) + 2]
    del answers[len(identity) : len(identity) + 2]
    for (name, value), answer in zip((identity | after).items(), answers, strict=True):
        _compare(name, value, answer)
    _compare(b"current_user", state.user, user)
    if int.from_bytes(_accepted(oid) or b"") != int(state.user_oid):
        raise Unmovable(Ended.STATE_REFUSED, "the name of its role now belongs to another role")


async def _compare_all(backend: Backend, state: State) -> None:
    """Read the whole state again and compare it, since a login trigger may have done anything."""
    requests = Requests()
    requests.activity.chosen = {
        name for name, _, origin in state.settings if origin is Origin.SESSION
    }
    try:
        names = {each.name for each in state.settings if b"." in each.name}
        now = await read_state(Probe(backend, None), names, requests)
    except ProbeFailed as error:
        raise ConnectionAbortedError(str(error)) from None
    now.check()
    values = {each.name: each.value for each in now.settings}
    for name, value, origin in state.settings:
        if origin is Origin.SESSION:
            _compare(name, value, values.get(name))


def _accepted(answer: bytes | Report | None) -> bytes | None:
    """Return a call's result, or raise if the answer is an error. A cancellation can be retried."""
    if not isinstance(answer, Report):
        return answer
    if answer.sqlstate == _CANCELLED:
        raise ConnectionAbortedError(answer.text)
    raise Unmovable(Ended.STATE_REFUSED, f"that server says: {answer.text}")


def _compare(name: bytes, value: bytes | None, answer: bytes | Report | None) -> None:
    """Raise unless `answer`, which the server has read back, is the `value` that was set."""
    if _accepted(answer) != value and value is not None:
        raise Unmovable(Ended.STATE_REFUSED, f"{text(name)} has another value on that server")
