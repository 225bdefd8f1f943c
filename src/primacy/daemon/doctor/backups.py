"""The check `backup`."""

from collections.abc import Iterator

from primacy.cluster.control.display import when
from primacy.daemon.doctor.evidence import Evidence
from primacy.daemon.doctor.results import DAY_S, NO_STORE, critical, ok, warning
from primacy.model import Finding

VERIFIED_AGE_MAX_S = 8 * DAY_S
ARCHIVE_LAG_MAX_S = 300

_VERIFY = "Run `primacy backup verify` at least weekly."


def check_backups(evidence: Evidence) -> Iterator[Finding]:
    state, now_s = evidence.backup, evidence.status.read_at_s
    if not evidence.config.backup.url:
        yield warning("backups are not configured", "Set backup.url; see docs/guides/backups.md.")
    elif not evidence.has_store:
        yield NO_STORE
    elif state is not None and state.error:
        remedy = "Repair the storage at backup.url, or the primary's access to it."
        yield critical(f"backups are failing: {state.error}", remedy, is_problem=True)
    elif state is not None and (lag_s := state.lag_s(now_s)) > ARCHIVE_LAG_MAX_S:
        remedy = "Check the speed of the storage at backup.url, and the primary's log."
        yield critical(f"the archive is {lag_s:.0f} s behind", remedy, is_problem=True)
    elif state is None or state.last_verified_s is None:
        yield warning("no backup has been verified", _VERIFY)
    else:
        message = f"last verified at {when(state.last_verified_s)} UTC"
        is_old = now_s - state.last_verified_s > VERIFIED_AGE_MAX_S
        yield warning(message, _VERIFY) if is_old else ok(message)
