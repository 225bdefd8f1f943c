"""Plays files on one cluster, several at a time, and gives the verdict on those with a fault.

After a fault no further file begins, so that primacy can compare the copies by itself. The batch
goes on if the cluster is intact once the faulty files' databases are dropped, and ends otherwise.
"""

import re
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pymysql
from tests.integration.suite.copies import Stopped, differences
from tests.integration.suite.lane import Lane
from tests.integration.suite.play import Play, Result, shown
from tests.integration.suite.scripts import Script
from tests.integration.suite.testbed import TIMEOUT_S, RestoreFailed, Testbed
from tests.polling import until

REPORT_WITHIN_S = 40.0
ASK_EVERY_S = 1.0
SET_ASIDE_MAX = 40
"""How far the other lanes may get ahead of the first, so that a sample has files of both kinds."""


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


class Waiting:
    """The files that have no result yet."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = deque(names)
        self._for_first_lane: deque[Script] = deque()
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        return bool(self.names or self._for_first_lane)

    def take(self, lane: Lane) -> Script | None:
        with self._lock:
            if lane.is_first and self._for_first_lane:
                return self._for_first_lane.popleft()
            while self.names and len(self._for_first_lane) < SET_ASIDE_MAX:
                script = Script(lane.bed.suite, self.names.popleft())
                if lane.is_first or script.stays_in_one_database:
                    return script
                self._for_first_lane.append(script)
            return None


class Batch:
    def __init__(self, bed: Testbed, waiting: Waiting, lane_count: int) -> None:
        self._bed, self._waiting = bed, waiting
        self._lanes = [Lane(bed, number) for number in range(lane_count)]
        self._results: dict[str, Result] = {}
        self._faulty: list[Play] = []
        self._is_paused = threading.Event()

    def run(self, end_s: float) -> list[Result]:
        intact_until_s = None
        while intact_until_s is None and self._has_work(end_s):
            self._play_until_fault(end_s)
            if self._faulty:
                self._judge_faults()
            if self._faulty and not self._recovers():
                intact_until_s = min(each.began_s for each in self._faulty)
        if intact_until_s is None and (alarm := self._false_alarm()):
            self._fail(f"primacy finds a difference: {alarm}")
        try:
            self._check_restore(intact_until_s)
        except RestoreFailed as error:
            self._fail(f"the restore has failed: {error}")
        return list(self._results.values())

    def _has_work(self, end_s: float) -> bool:
        return bool(self._waiting) and (not self._results or time.monotonic() < end_s)

    def _play_until_fault(self, end_s: float) -> None:
        self._faulty.clear()
        self._is_paused.clear()
        with ThreadPoolExecutor(len(self._lanes)) as pool:
            try:
                for each in [pool.submit(self._play_in, lane, end_s) for lane in self._lanes]:
                    each.result()
            finally:
                self._is_paused.set()

    def _play_in(self, lane: Lane, end_s: float) -> None:
        while self._has_work(end_s) and not self._is_paused.is_set():
            if (script := self._waiting.take(lane)) is None:
                self._is_paused.wait(0.2)
                continue
            play = Play(lane, script)
            play.run()
            if play.has_fault:
                self._faulty.append(play)
                self._is_paused.set()
            else:
                self._record(play.result)

    def _record(self, result: Result) -> None:
        self._results[result.file] = result
        say(f"{result.file}: {result.verdict}, {result.statements} statements, {result.took_s} s")

    # ---- faults

    def _judge_faults(self) -> None:
        """A stop or a crash troubles all lanes. Files that its message does not name run again."""
        troubles = " ".join(each.trouble for each in self._faulty)
        blamed = [it for it in self._faulty if it.differences or _names(troubles, it.databases)]
        fatal = self._bed.fatal_statement()
        crashing = [it for it in self._faulty if fatal and any(fatal in sql for sql in it.sent)]
        blamed, stop = crashing or blamed, ""
        for play in self._faulty:
            if blamed and play not in blamed:
                self._waiting.names.appendleft(play.result.file)
                self._bed.kept = [each for each in self._bed.kept if each.file != play.result.file]
                continue
            fault = play.differences[0].text if play.differences else play.trouble
            if crashing and not play.differences:
                play.result.verdict = "not run"
                play.result.detail = f"it crashes the server: {shown(fatal)}"
            elif report := (not play.differences and stop) or self._await_report(play):
                stop = stop if play.differences else report  # A copy soon ends the report of it.
                play.result.verdict, play.result.detail = "reported", f"{fault}\nprimacy: {report}"
            else:
                play.result.verdict = "silent" if play.differences else "failed"
                play.result.detail = fault
            self._record(play.result)

    def _await_report(self, play: Play) -> str:
        """Wait for `primacy status` to name the object, or the stop. Nothing asks it to look."""
        deadline_s = time.monotonic() + REPORT_WITHIN_S
        names = [each.name.replace("mysql.user", "account") for each in play.differences]
        while True:
            status = self._bed.status()
            notes = [each for each in status["notes"] if "sequences have a cache" not in each]
            said = (each for each in (*status["problems"], *notes) if _names(each, names))
            report = next(said, "") if names else _stop_in(status)
            if report or time.monotonic() > deadline_s:
                return report
            time.sleep(ASK_EVERY_S)

    def _recovers(self) -> bool:
        if any(each.trouble for each in self._faulty) or self._bed.disturbance():
            return False
        with suppress(Stopped, pymysql.Error):
            for each in self._faulty:
                each.lane.end_sessions()
                each.lane.clean_up()
            return not self._bed.disturbance()
        return False

    # ---- the end

    def _fail(self, why: str) -> None:
        last = list(self._results.values())[-1]
        last.verdict = "failed"
        last.detail = f"After the batch that this file ends, {why}\n{last.detail}"

    def _false_alarm(self) -> str:
        """The copies are equal, so primacy's own comparisons of the kept tables must say so too."""

        def has_compared() -> bool:
            return not any(each["unchecked"] for each in self._bed.status()["nodes"])

        until(has_compared, "the automatic comparison ends", within_s=TIMEOUT_S)
        if disturbance := self._bed.disturbance():
            return disturbance
        done = self._bed.command("verify")
        return " ".join((done.stdout + done.stderr).split()) if done.returncode else ""

    def _check_restore(self, until_s: float | None) -> None:
        """Replay the batch's log, and compare the tables that its files have left in `kept`."""
        tables = [each for each in self._bed.kept if until_s is None or each.at_s < until_s]
        if until_s is not None and not tables:
            return
        with self._bed.restored(until_s) as restored:
            for each in tables:
                result = self._results[each.file]
                result.restored_tables += 1
                found = restored.table("kept", each.name)
                if different := differences(each.description, found, "the restore"):
                    result.verdict, result.detail = "silent", different[0].text


def _names(text: str, names: Iterable[str]) -> bool:
    plain = text.replace("`", "")
    return any(re.search(rf"(?<!\w){re.escape(each)}(?!\w)", plain) for each in names)


def _stop_in(status: dict) -> str:
    """Replicas that were copied anew at once have left their trace in the change of primary."""
    said = [each["error"] for each in status["nodes"] if each["error"]]
    said += [each["message"] for each in status["findings"] if each["code"] == "lagging"]
    change = status["last_change"] or {}
    said += [change["cause"]] if change.get("cause_code") == "clone-deadlock" else []
    return said[0] if said else ""
