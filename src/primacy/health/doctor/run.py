"""Run all checks once, for `primacy doctor`."""

from primacy.clock import SystemClock
from primacy.config import Config
from primacy.health.doctor.checks import results
from primacy.model import Finding
from primacy.node.store.access import store_of
from primacy.operations.evidence import read_evidence
from primacy.web.sessions import examine_stored_code

MEASURED_WITHIN_S = 5.0
"""Nodes that have just started need a moment for their first measurements."""


async def run_checks(config: Config) -> list[Finding]:
    clock = SystemClock()
    deadline_s = clock.now_s() + MEASURED_WITHIN_S
    async with store_of(config) as store:
        # In session mode, the router first has to look again for stored code that keeps sessions
        # from moving. The evidence is read once more after that.
        is_code_examined = config.router.mode != "session"
        while True:
            evidence = await read_evidence(config, store, clock)
            if not is_code_examined and evidence.has_store:
                await examine_stored_code(store, clock)
                is_code_examined = True
                continue
            # A node's measurements are complete once it has compared its clock with the primary's.
            # A cluster that runs only the store has no primary.
            complete_vitals = [
                each
                for each in evidence.vitals
                if each.clock_offset_s is not None or config.store.only
            ]
            if len(complete_vitals) == len(evidence.status.stores) or clock.now_s() > deadline_s:
                return results(evidence)
            await clock.sleep(0.5)
