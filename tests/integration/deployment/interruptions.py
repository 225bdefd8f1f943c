"""Interrupts `primacy deploy` at a chosen step."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.polling import until


def press_ctrl_c(site, pid):
    os.kill(pid, signal.SIGINT)


def interrupt(site, step, fault, command="primacy deploy"):
    """Run the command until it shows `step`, and hold it there while the fault happens."""
    with site.admin.start(f"exec env --default-signal=INT {command}") as deploy:
        shown = [deploy.stdout.readline()]
        pid = int(Path(f"/proc/{deploy.pid}/task/{deploy.pid}/children").read_text())
        while step not in shown[-1]:
            shown.append(deploy.stdout.readline())
            assert shown[-1], f"no {step!r} in:\n{''.join(shown)}"
        os.kill(pid, signal.SIGSTOP)
        try:
            fault(site, pid)
        finally:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
            until(lambda: deploy.send_signal(signal.SIGCONT) or deploy.poll() is not None)
        rest = deploy.stdout.read()
    assert "Traceback" not in rest
    assert deploy.returncode == (130 if fault is press_ctrl_c else 1), rest
    assert "to continue" in rest or step == "Checking"
