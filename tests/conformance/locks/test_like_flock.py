"""A shell job gives the same results under `primacy lock` as under `flock`, and gets one signal."""

import os
import shlex
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from tests.conformance.locks.locked_commands import locked, terminal_shell
from tests.conformance.locks.support import PRIMACY, WITHIN_S, running
from tests.polling import until

import primacy
from primacy.cli.main import exit_code_of
from primacy.local.processes import is_running
from primacy.runtime.processes import ProcessName, family, process_start_time

pytestmark = pytest.mark.integration
soak = pytest.mark.soak

JOBS = {
    "pipeline": "seq 50000 | sort -r | gzip -n | tee copy >out; exit 3",
    "failing pipeline": "set -o pipefail; yes | head -1 >out",
    "process substitution": "seq 9000 | tee >(sleep 0.5; sha256sum >sum) > >(sleep 0.3; sort >out)",
    "redirected log": "exec > >(sleep 0.5; sort >log); seq 20000",
    "background child": "(sleep 0.5; echo late >out) & exit 4",
    "daemon": "(setsid nohup sh -c 'sleep 0.5; echo served >out' >/dev/null 2>&1 &); exit 0",
    "new session": "exec setsid sh -c 'sleep 0.3; echo complete >out; exit 7'",
    "new group": f'exec {sys.executable} -c \'import os; os.setpgrp(); open("out", "w")\'',
    "exit trap": "trap 'sleep 0.3; echo cleaned >>out' EXIT; trap 'echo term >>out' TERM; false",
    "trap of a child": "(trap 'echo term >out' TERM; sleep 0.5; echo whole >>out) & :",
    "killed": "echo begun >out; kill -KILL $$",
    "missing program": "no-such-program 2>/dev/null",
}


def outcome(folder, wrapper, script, *, with_terminal):
    """The exit code and the files, as the next holder of the lock finds them."""
    folder.mkdir()
    argv = [*wrapper, "bash", "-c", script]
    if with_terminal:  # The shell outlives the job, as a login shell does.
        line = f"{shlex.join(argv)}; code=$?; flock ../{folder.name}.lock true; exit $code"
        argv = ["script", "-qec", line, "/dev/null"]
    done = subprocess.run(
        argv, cwd=folder, stdout=subprocess.DEVNULL, start_new_session=True, timeout=WITHIN_S
    )
    subprocess.run(["flock", f"{folder}.lock", "true"], check=True, timeout=WITHIN_S)
    return done.returncode, {each.name: each.read_bytes() for each in folder.iterdir()}


@pytest.mark.parametrize("with_terminal", [False, pytest.param(True, marks=soak)])
def test_jobs_end_as_under_flock(service, name, tmp_path, with_terminal):
    def both(job):
        ours = (*PRIMACY, "lock", name + job, "--store", service.url, "--ttl=60", "--")
        theirs = ("flock", f"{tmp_path}/flock {job}.lock".replace(" ", "-"))
        folders = (tmp_path / f"{kind} {job}".replace(" ", "-") for kind in ("primacy", "flock"))
        return [
            outcome(folder, wrapper, JOBS[job], with_terminal=with_terminal)
            for folder, wrapper in zip(folders, (ours, theirs), strict=True)
        ]

    with ThreadPoolExecutor(3) as pool:
        outcomes = dict(zip(JOBS, pool.map(both, JOBS), strict=True))
    assert {job: ours for job, (ours, _) in outcomes.items()} == {
        job: theirs for job, (_, theirs) in outcomes.items()
    }
    assert outcomes["daemon"][0] == (0, {"out": b"served\n"})


def process_of(line):
    return ProcessName(int(line), process_start_time(int(line)) or 0)


@pytest.mark.parametrize(("command", "grace"), [("lock", "0.3"), ("elect", "600")])
def test_leftover_process_is_stopped_and_named(service, name, command, grace):
    script = "sleep 600 & until grep -q sleep /proc/$!/comm; do :; done; echo $!; exit 5"
    with locked(
        service, name, f"--grace={grace}", "--", "sh", "-c", script, command=command
    ) as run:
        output, errors = run.communicate(timeout=WITHIN_S)
    assert run.returncode == 5
    assert f"left behind: sleep (pid {output.strip()})" in errors


def test_close_leaves_a_service_running_and_frees_the_lock(service, name):
    script = "sleep 600 >/dev/null 2>&1 & echo $!; exit 6"
    with locked(service, name, "-o", "--ttl=60", "--", "sh", "-c", script) as run:
        started = process_of(run.communicate(timeout=WITHIN_S)[0])
    assert is_running(started)
    os.kill(started.pid, signal.SIGKILL)
    assert run.returncode == 6
    assert primacy.lock(service.url, name).leader() is None


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (["-nE", "75"], 75),
        (["-n"], 1),
        (["--within=0.001", "-E9"], 9),
        (["--timeout", "0"], 1),
        (["-nE0"], 0),
    ],
)
def test_exit_code_for_a_taken_lock(service, name, options, code, capfd):
    with primacy.lock(service.url, name, 60):
        line = ["lock", name, "--store", service.url, *options, "echo", "has run"]
        assert exit_code_of(line) == code
    output, errors = capfd.readouterr()
    assert (output, f"another process holds {name}" in errors) == ("", True)


@pytest.mark.parametrize(
    "line",
    [
        "lock x cp -n -- new old",
        "lock x echo --json hi",
        "lock x git checkout -- file",
        "lock x du -h",
        "lock -n -E 3 x echo --ttl 3",
        "elect x echo --grace 3",
        "elect --algorithm bully --id 1 --peers 127.0.0.1:1 echo --json",
        "cron @daily x echo -c file",
    ],
)
def test_option_after_the_command_is_refused(service, line, capsys):
    command, *rest = line.split()
    assert exit_code_of([command, "--store", service.url, *rest]) == 2
    assert "could be an option of primacy or of" in capsys.readouterr().err


COUNTING = """
import os, signal, time
numbers = {signal.SIGTERM, signal.SIGINT}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("started", flush=True)
received = [signal.sigwait(numbers)]
while sent := signal.sigtimedwait(numbers, 1):
    received.append(sent.si_signo)
print("received", [int(each) for each in received], flush=True)
"""


def counting_job(service, name, tmp_path, *, under_cron):
    (tmp_path / "job.py").write_text(COUNTING)
    options = (name, "--store", service.url, "--grace=60")
    argv = (*PRIMACY, "lock", *options, "-n", "--", sys.executable, str(tmp_path / "job.py"))
    return (*PRIMACY, "cron", "@every 3s", *options, "--", *argv) if under_cron else argv


@pytest.mark.parametrize(
    ("under_cron", "target"),
    [(True, "primacy"), (False, "all"), pytest.param(True, "all", marks=soak)],
)
def test_job_gets_one_sigterm(service, name, tmp_path, under_cron, target):
    with running(*counting_job(service, name, tmp_path, under_cron=under_cron)) as run:
        assert run.stdout.readline() == "started\n"
        processes = family(process_of(run.pid), with_session=False)  # As systemd stops a unit.
        for pid in [run.pid] if target == "primacy" else [each.pid for each in processes]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        assert (run.stdout.readline(), run.wait(WITHIN_S)) == ("received [15]\n", 143)


def test_signal_to_the_process_group_reaches_the_job_as_it_was_sent(service, name, tmp_path):
    argv = counting_job(service, name, tmp_path, under_cron=False)
    with running("env", "--default-signal", *argv) as run:
        assert run.stdout.readline() == "started\n"
        os.killpg(run.pid, signal.SIGINT)
        assert (run.stdout.readline(), run.wait(WITHIN_S)) == ("received [2]\n", 130)


@soak
@pytest.mark.parametrize("under_cron", [False, True])
def test_job_on_a_terminal_gets_one_signal(service, name, tmp_path, under_cron):
    line = shlex.join(counting_job(service, name, tmp_path, under_cron=under_cron))
    with terminal_shell() as (converse, _):
        converse(f"{line} 2>/dev/null\n", "started")
        converse("\x03", "received [2]")
        converse(f"{line} 2>/dev/null &\n", "started")
        converse("kill %1\n", "received [15]")
    until(lambda: primacy.lock(service.url, name).leader() is None)
