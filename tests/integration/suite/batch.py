"""Plays files on one cluster, several at a time, and gives the verdict on those with a fault.

After a fault no further file begins, so that primacy can repair the copies by itself. The batch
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
from tests.integration.suite.testbed import RestoreFailed, Testbed

NOTICED_WITHIN_S = 40.0
REPAIRED_WITHIN_S = 300.0
"""Both replicas may have to be cloned, one after the other."""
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
        self._copies = bed.copies()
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
        self._copies = self._bed.copies()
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
        blamed = crashing or blamed
        for play in self._faulty:  # Their locks would delay a repair.
            with suppress(pymysql.Error):
                play.lane.end_sessions()
        for play in self._faulty:
            if blamed and play not in blamed:
                self._waiting.names.appendleft(play.result.file)
                self._bed.kept = [each for each in self._bed.kept if each.file != play.result.file]
                continue
            fault = play.differences[0].text if play.differences else play.trouble
            if crashing and not play.differences:
                play.result.verdict = "not run"
                play.result.detail = f"it crashes the server: {shown(fatal)}"
            else:
                play.result.verdict, remark = self._judge_repair(play)
                play.result.detail = f"{fault}\n{remark}".strip()
            self._record(play.result)

    def _judge_repair(self, play: Play) -> tuple[str, str]:
        """Return the verdict, and what remains wrong. Nothing asks primacy to look."""
        is_explained = bool(play.differences) or play.trouble.startswith(Stopped.__name__)
        deadline_s = time.monotonic() + NOTICED_WITHIN_S
        while True:
            if unfinished := self._await_repairs():
                return "disputed" if self._bed.dispute() else "failed", unfinished
            try:
                left = [each.text for each in play.compare_again()]
            except (Stopped, pymysql.Error) as error:
                left = [f"{error!r:.500}"]
            if not left and self._bed.copies() != self._copies:
                return "cloned", ""
            if not left:
                return "repaired" if is_explained else "failed", ""
            if time.monotonic() > deadline_s and not self._bed.unfinished():
                return "differing" if play.differences else "failed", left[0]
            time.sleep(ASK_EVERY_S)

    def _await_repairs(self) -> str:
        """Wait until primacy has nothing left to repair, or return why that does not come."""
        deadline_s = time.monotonic() + REPAIRED_WITHIN_S
        while unfinished := self._bed.unfinished():
            if (dispute := self._bed.dispute()) or time.monotonic() > deadline_s:
                return dispute or unfinished
            time.sleep(ASK_EVERY_S)
        return ""

    def _recovers(self) -> bool:
        if self._bed.dispute() or self._bed.disturbance():
            return False
        with suppress(Stopped, pymysql.Error):
            for lane in self._lanes:
                for each in (lane.primary, *lane.replicas.values()):
                    each.connect()
            for each in self._faulty:
                each.lane.end_sessions()
                each.lane.clean_up()
            return not self._await_repairs()
        return False

    # ---- the end

    def _fail(self, why: str) -> None:
        last = list(self._results.values())[-1]
        last.verdict = "failed"
        last.detail = f"After the batch that this file ends, {why}\n{last.detail}"

    def _false_alarm(self) -> str:
        """The copies are equal, so primacy's own comparisons of the kept tables must say so too."""
        if unfinished := self._await_repairs():
            return unfinished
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
                    result.verdict, result.detail = "differing", different[0].text


def _names(text: str, names: Iterable[str]) -> bool:
    plain = text.replace("`", "")
    return any(re.search(rf"(?<!\w){re.escape(each)}(?!\w)", plain) for each in names)
