"""The command of `primacy lock`, `elect` and `cron` runs as typed and never outlives its lock."""

import os
import shutil
import signal
import tempfile
import time
from pathlib import Path

import pytest
from tests.conformance.locks.locked_commands import locked, terminal_shell
from tests.conformance.locks.support import PRIMACY, WITHIN_S, python, running
from tests.polling import until
from tests.ports import free_ports

import primacy
from primacy.local.processes import is_running
from primacy.runtime.processes import children, family

pytestmark = pytest.mark.integration
soak = pytest.mark.soak

STUBBORN = "trap '' TERM HUP INT; (setsid sleep 600 &); sh -c 'echo started; sleep 600'; :"
"""Has a step in progress and a daemon, and ignores requests to stop."""


def started(process):
    """Wait for the command's first line, and return its guard and its processes."""
    assert process.stdout.readline() == "started\n"
    (guard,) = children(process.pid)
    return guard, [each for each in family(guard, with_session=False) if each != guard]


@pytest.mark.parametrize(
    ("target", "number"),
    [
        ("primacy", signal.SIGKILL),
        ("primacy", signal.SIGSTOP),
        ("guard", signal.SIGKILL),
        *(pytest.param("primacy", each, marks=soak) for each in (1, 2, 3, 10, 15, 24)),
        pytest.param("group", signal.SIGKILL, marks=soak),
        pytest.param("group", signal.SIGSTOP, marks=soak),
    ],
)
def test_no_process_of_the_command_is_left_for_the_next_holder(service, name, target, number):
    with locked(service, name, "--ttl=2", "--grace=1", "--", "sh", "-c", STUBBORN) as first:
        guard, processes = started(first)
        assert len(processes) >= 3
        os.kill({"primacy": first.pid, "group": -first.pid, "guard": guard.pid}[target], number)
        with primacy.lock(service.url, name, 60, WITHIN_S):
            assert not any(map(is_running, processes))
        if number == signal.SIGSTOP:
            first.send_signal(signal.SIGCONT)
            assert "was lost and the command stopped: its deadline" in first.stderr.read()
        assert first.wait(WITHIN_S) != 0


@soak
def test_primacy_stands_in_for_a_suspended_guard(service, name):
    with locked(service, name, "--ttl=60", "--grace=0.5", "--", "sh", "-c", STUBBORN) as first:
        guard, processes = started(first)
        os.kill(guard.pid, signal.SIGSTOP)
        first.terminate()
        assert first.wait(WITHIN_S) == 143
        assert not any(map(is_running, processes))


@soak
def test_kernel_kills_the_process_group_if_primacy_and_the_guard_both_die(service, name):
    script = "sh -c 'echo started; sleep 600'; :"
    with locked(service, name, "--ttl=60", "--", "sh", "-c", script) as first:
        guard, processes = started(first)
        first.send_signal(signal.SIGSTOP)
        os.kill(guard.pid, signal.SIGKILL)
        until(lambda: not any(map(is_running, processes)))


@soak
def test_a_step_cleans_up_for_longer_than_the_lease(service, name, tmp_path):
    step = f"trap 'sleep 6; touch {tmp_path}/clean; exit' TERM; echo started; sleep 600 & wait"
    script = ("sh", "-c", 'sh -c "$0"; echo next step', step)
    with locked(service, name, "--ttl=4", "--grace=60", "--", *script) as first:
        started(first)
        first.terminate()
        with primacy.lock(service.url, name, 60, WITHIN_S):
            assert (tmp_path / "clean").exists()
        assert (first.stdout.read(), first.wait()) == ("", 143)


def test_command_runs_as_typed_and_what_it_leaves_behind_is_stopped(service, name, tmp_path):
    script = tmp_path / "env=prod" / "without-interpreter"
    script.parent.mkdir()
    reader, writer = os.pipe()
    script.write_text(
        f'printf "[%s]" "$@" "$ODD" "$LC_CTYPE"; cat; cat /dev/fd/{reader}\n'
        "grep -E 'SigBlk|SigIgn' /proc/self/status; sleep 600 & exit 7"
    )
    script.chmod(0o755)
    os.write(writer, b"inherited\n")
    os.close(writer)
    environment = {"PATH": os.environ["PATH"], "ODD": "\udcff\n"}
    options = {"env": environment, "pass_fds": [reader], "errors": "surrogateescape"}
    arguments = ("a=b", "", "--ttl", "*", "\udcfe")
    with locked(
        service, name, "--ttl=60", "--grace=0", "--", script, *arguments, **options
    ) as process:
        output, _ = process.communicate("input ", WITHIN_S)
    os.close(reader)
    assert process.returncode == 7
    assert output.startswith("[a=b][][--ttl][*][\udcfe][\udcff\n][]input inherited\n")
    blocked, ignored = (int(line.split()[1], 16) for line in output.splitlines()[-2:])
    assert (blocked, ignored >> signal.SIGPIPE - 1 & 1) == (0, 0)


@soak
def test_hangup_stays_ignored_under_nohup(service, name):
    argv = (*PRIMACY, "lock", name, "--store", service.url, "--ttl=60", "--")
    with running("nohup", *argv, "sh", "-c", "echo started; kill -HUP $$; read a; exit 3") as first:
        started(first)
        first.send_signal(signal.SIGHUP)
        first.communicate("\n", WITHIN_S)
        assert first.returncode == 3


@soak
@pytest.mark.parametrize("command", ["elect", "cron", "bully"])
def test_other_commands_are_guarded_too(service, name, command):
    before = {
        "elect": ("elect", name, "--store", service.url),
        "cron": ("cron", "@every 4s", name, "--store", service.url),
        "bully": ("elect", "--algorithm=bully", "--id=1", f"--peers=127.0.0.1:{free_ports(1)[0]}"),
    }[command]
    with running(*PRIMACY, *before, "--grace=0.5", "--", "sh", "-c", STUBBORN) as process:
        _, processes = started(process)
        process.send_signal(signal.SIGKILL if command == "cron" else signal.SIGSTOP)
        until(lambda: not any(map(is_running, processes)))


def test_command_has_the_terminal_and_its_ctrl_c(service, name):
    script = "trap 'echo interrupted' INT; echo Password:; until read a </dev/tty; do :; done"
    line = f'{" ".join(PRIMACY)} lock {name} --store {service.url} --ttl 60 -- sh -c "{script}"'
    with terminal_shell() as (converse, _):
        converse(line + "; echo code $?\n", "Password:")
        time.sleep(0.3)  # Until primacy has heard that the command runs, Ctrl-C stops both.
        converse("\x03", "interrupted")
        time.sleep(0.3)
        converse("secret\n", "code 0")


@soak
def test_ctrl_z_ends_the_command_before_the_next_holder_starts(service, name):
    line = f'{" ".join(PRIMACY)} lock {name} --store {service.url} --ttl 3 -- sh -c "{STUBBORN}"'
    with terminal_shell() as (converse, shell):
        converse(line + "\n", "started")
        (guard,) = children(children(shell.pid)[0].pid)
        processes = family(guard, with_session=False)
        converse("\x1a", "Stopped")
        with primacy.lock(service.url, name, 60, WITHIN_S):
            assert not any(map(is_running, set(processes) - {guard}))
        converse("fg\n", "was lost")


@soak
def test_ctrl_c_also_stops_the_calling_loop_and_restores_the_terminal(service, name):
    script = "stty -icanon; echo started; exec sleep 600"
    line = f'{" ".join(PRIMACY)} lock {name} --store {service.url} --ttl 60 -- sh -c "{script}"'
    with terminal_shell() as (converse, _):
        converse(f"bash -c 'trap \"stty -a\" EXIT; {line}; sleep 600'\n", "started")
        converse("\x03", " icanon")


@soak
def test_unwritable_stderr_does_not_stop_the_command(service, name):
    with (
        Path("/dev/full").open("w") as full,
        locked(service, name, "--", "echo", stderr=full) as run,
    ):
        assert (run.stdout.read(), run.wait()) == ("\n", 0)


@soak
def test_nested_lock_is_refused(service, name):
    inner = (*PRIMACY, "lock", name, "--store", service.url, "--", "true")
    with locked(service, name, "--ttl=60", "--", *inner) as run:
        assert "already runs under" in run.communicate(timeout=WITHIN_S)[1]


AS_PLAIN_USER = """
import asyncio, os, sys
from primacy.cli.child import Command
os.setresgid(65534, 65534, 65534)
os.setresuid(65534, 65534, 65534)
print(asyncio.run(Command(sys.argv[1:], grace_s=0.1).run({})))
"""


@soak
@pytest.mark.skipif(
    os.geteuid() != 0, reason="unavailable: only root can make a set-user-ID program"
)
def test_privileged_process_runs_and_is_waited_for_if_it_cannot_be_stopped():
    with tempfile.TemporaryDirectory() as folder:
        shutil.chown(folder, group=65534)
        Path(folder).chmod(0o750)
        become = Path(shutil.copy(shutil.which("setpriv"), folder))
        become.chmod(0o4755)
        script = f"{become} --reuid=0 sh -c 'id -u; sleep 3; echo done' & sleep 1"
        with python(AS_PLAIN_USER, "sh", "-c", script, cwd="/") as process:
            output, errors = process.communicate(timeout=WITHIN_S)
    assert output.split() == ["0", "done", "0"], errors
    assert "cannot stop the command's processes" in errors
