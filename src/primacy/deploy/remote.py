"""The part of `primacy deploy` that runs as root on a host.

Its source is sent over SSH to the distribution's Python, so it uses only the syntax and standard
library of Python 3.11. It reads one JSON request per line, and answers with lines that begin with
`MARK`. Each operation can be repeated, and one that has begun continues if the connection is lost.

Each release is installed as a virtual environment under `RELEASES`, and a node's systemd units name
the one that it runs. A host without the Python that a release needs gets one under `PYTHONS`.
`READS` and `LOCKED`, at the end, list the operations that a request may name. `ssh.py` is the other
end.

A `service` is the name `primacy-CLUSTER-NODE`, which stands for the units of a node's agent and
guard. Only the agent's command has the option `--launcher`.
"""

import csv
import fcntl
import glob
import importlib.util
import itertools
import json
import os
import pwd
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from primacy.deploy.remote_commands import MARK, OUTPUT_LINES_MAX, Failure, run, send
from primacy.deploy.remote_files import (
    UPLOAD,
    certificates,
    data_version,
    file_states,
    names_in,
    put,
    read,
    received,
    replace,
    restore,
    secret_digest,
    text_of,
    write,
    write_pem,
)

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PROGRAM_DIR = Path("/opt/primacy")
RELEASES = PROGRAM_DIR / "releases"
PYTHONS = PROGRAM_DIR / "python"
PYTHON_VERSION = "3.15"
PYTHON_PATTERNS = [f"{PYTHONS}/*/bin/python{PYTHON_VERSION}", f"python{PYTHON_VERSION}"]
UV = "uv==0.14.1"
"""A release of uv fixes which build of Python it downloads, and that build's checksum."""
LINK = Path("/usr/local/bin/primacy")
UNIT_DIR = Path("/etc/systemd/system")
LOCK = Path("/run/primacy-deploy.lock")
APPARMOR_PROFILES = Path("/sys/kernel/security/apparmor/profiles")
NOBODY = 65534
"""The ID of the user and group `nobody`, for use while the database's user does not exist."""
COMPLETE = "complete"
"""A file in an installation, which lists its packages and is written last."""

CONNECT_WITHIN_S = 5
VERSION_WITHIN_S = 60
LISTEN_FOR_S = 30
CRASHES_WITHIN_S = 5
RELAY_BYTES = 1 << 16

APT = "env DEBIAN_FRONTEND=noninteractive apt-get -qq -oDPkg::Lock::Timeout=300"
APT_UPDATE = f"""
for attempt in $(seq 100); do
    output=$({APT} update 2>&1) && exit
    case $output in *"Could not get lock"*) sleep 3 ;; *) break ;; esac
done
echo "$output" >&2
exit 1
"""
"""apt does not wait for the lock of the package lists, which a new host's own update may hold."""

PYTHON_PROGRAM = "import compression.zstd, ctypes, ensurepip, sqlite3, ssl, venv"
VERSION_PROGRAM = """
import importlib.metadata as metadata, ssl, msgspec, pydantic_core
try:
    from primacy.runtime.features import NEWEST_LEVEL
except ImportError:
    NEWEST_LEVEL = 1
print(metadata.version("primacy"), NEWEST_LEVEL)
"""
"""Prints the release and its feature level. The unused imports fail in a broken installation."""


_listeners: list[socket.socket] = []


# ---- looking at the host


def survey(
    *, config: str, cluster: str, secret_file: str, nodes: dict[str, dict[str, str]], release: str
) -> dict[str, Any]:
    """Return the fields of `facts.Facts`. `nodes` has paths relative to the configuration file."""
    has_systemd = Path("/run/systemd/system").is_dir()
    services = dict(_services()) if has_systemd else {}
    own = [services[name] for node in nodes if (name := f"primacy-{cluster}-{node}") in services]
    path = Path(own[0]["config"] if own else config)
    target, has_release = _place_for(release)
    return {
        "has_systemd": has_systemd,
        "has_apt": bool(shutil.which("apt-get")),
        "has_dnf": bool(shutil.which("dnf")),
        "python": next(map(str, filter(_is_usable_python, _matches(PYTHON_PATTERNS))), ""),
        "processor": os.uname().machine,
        "has_venv": bool(importlib.util.find_spec("ensurepip")),
        "has_release": has_release,
        "release_name": target.name,
        "has_program": any(map(Path.exists, (RELEASES, PYTHONS, PROGRAM_DIR / "bin/primacy"))),
        "free_bytes": _free_bytes(RELEASES),
        "config_path": str(path),
        "config_text": text_of(path),
        "secret_digest": secret_digest(path=str(path.parent / secret_file)),
        "has_seed": path.with_name("primacy.seed").exists(),
        "services": services,
        "disks": {name: _disk(path.parent, **paths) for name, paths in nodes.items()},
    }


def config_path(*, default: str) -> str:
    """Return the configuration file that an agent's unit names, or else `default`."""
    commands = map(_start_command, sorted(UNIT_DIR.glob("primacy-*.service")))
    # Only an agent's command has this option; a guard's does not.
    agents = (words for words in commands if "--launcher" in words)
    return next((words[words.index("--config") + 1] for words in agents), default)


def mentioned(*, directory: str, names: list[str]) -> list[str]:
    """Return the files that exist and whose names occur in the node's configuration."""
    text = text_of(Path(config_path(default=f"{directory}/primacy.toml")))
    return [name for name in names if name in text and Path(directory, name).exists()]


def _is_usable_python(python: Path) -> bool:
    """Whether it runs, and has the modules that a build or a distribution may leave out."""
    with suppress(Failure, OSError):
        run(python, "-I", "-B", "-c", PYTHON_PROGRAM)
        return True
    return False


def _free_bytes(path: Path) -> int:
    return shutil.disk_usage(next(each for each in (path, *path.parents) if each.exists())).free


def _disk(directory: Path, state_dir: str, cert_file: str) -> dict[str, object]:
    state = directory / state_dir
    level = text_of(state / "feature-level").strip()
    return {
        "has_certificate": (directory / cert_file).exists(),
        "has_state": state.is_dir() and any(each.name != "lost+found" for each in state.iterdir()),
        "level": int(level) if level.isdecimal() else 0,
        "free_bytes": _free_bytes(state),
        **data_version(state),
    }


def _services() -> Iterator[tuple[str, dict[str, Any]]]:
    """Describe each node that has an agent's unit on this host."""
    for unit in sorted(UNIT_DIR.glob("primacy-*.service")):
        words = _start_command(unit)
        if "--launcher" in words:
            installation = _installation(words[0])
            is_crashing = installation is None and _keeps_restarting(unit.stem)
            states = _shown("ActiveState", unit.stem)
            yield (
                unit.stem,
                {
                    "config": words[words.index("--config") + 1],
                    "installation": installation,
                    "previous": _installation(text_of(_previous_file(unit.stem))),
                    "is_active": set(states) == {"active"} and not is_crashing,
                    "is_stopped": set(states) <= {"inactive", "failed"},
                },
            )


def _shown(name: str, service: str) -> list[str]:
    """Return the systemd property `name` of the agent's unit and of the guard's."""
    return run("systemctl", "show", f"-p{name}", "--value", *_units(service)).split()


def _keeps_restarting(service: str) -> bool:
    """Whether the node's units get new processes within a few seconds.

    Their state does not show that, since a unit counts as active until its program has failed
    again.
    """
    before = _shown("MainPID", service)
    threading.Event().wait(CRASHES_WITHIN_S)  # This only sleeps.
    return _shown("MainPID", service) != before


def _start_command(unit: Path) -> list[str]:
    """Return the words of a unit's `ExecStart`, without systemd's escapes, or an empty list."""
    for line in text_of(unit).splitlines():
        if line.startswith("ExecStart=") and " -m primacy." in line:
            return shlex.split(
                line.removeprefix("ExecStart=").replace("%%", "%").replace("$$", "$")
            )
    return []


def _units(service: str) -> tuple[str, str]:
    return f"{service}.service", f"{service}-guard.service"


def _previous_file(service: str) -> Path:
    """Return the file that names the interpreter which a node ran before its last upgrade."""
    return RELEASES / f"{service}.previous"


def _installation(python: str) -> dict[str, object] | None:
    """Ask an interpreter which primacy it has. Returns None if it has none that works."""
    with suppress(Failure, OSError, ValueError):
        release, level = run(python, "-I", "-B", "-c", VERSION_PROGRAM).split()
        if not Path(python).is_relative_to(RELEASES) or _is_intact(Path(python).parents[1]):
            return {"python": python, "release": release, "level": int(level)}
    return None


def _is_intact(release: Path) -> bool:
    """Compare the files' sizes with pip's records. Raises `OSError` if one is gone."""
    return all(
        (record.parents[1] / name).stat().st_size == int(size)
        for record in release.glob("lib/*/site-packages/*.dist-info/RECORD")
        for name, _, size in csv.reader(record.read_text().splitlines())
        if size and not name.endswith(".pyc")
    ) and all((release / name).exists() for name in text_of(release / COMPLETE).splitlines())


def _place_for(release: str) -> tuple[Path, bool]:
    """Return a release's directory, and whether it is complete.

    A broken installation that a node still uses is rebuilt beside it, as NAME.2 and so on.
    """
    mentions = "".join([*_texts(f"{UNIT_DIR}/primacy-*"), *_texts("/proc/[0-9]*/cmdline")])
    # A directory that a unit or a process uses sorts first.
    existing = sorted(RELEASES.glob(f"{release}*"), key=lambda each: f"{each}/" not in mentions)
    if complete := next(filter(_is_complete, existing), None):
        return complete, True
    names = itertools.chain([release], (f"{release}.{number}" for number in itertools.count(2)))
    return next(RELEASES / name for name in names if f"{RELEASES / name}/" not in mentions), False


def missing(*, programs: dict[str, list[str]], users: list[str]) -> list[str]:
    """Return the programs that match none of their patterns, and the users that do not exist."""
    absent = [name for name, patterns in programs.items() if not _matches(patterns)]
    return absent + [user for user in users if not _has_user(user)]


def _matches(patterns: list[str]) -> list[Path]:
    """Return the programs in the order of the patterns, and each pattern's newest version first."""
    paths: list[str] = []
    for pattern in patterns:
        if pattern.startswith("/"):
            paths += sorted(glob.glob(pattern), key=numbers_in, reverse=True)  # noqa: PTH207 - it is absolute.
        elif on_path := shutil.which(pattern):
            paths.append(on_path)
    return [Path(each).resolve() for each in paths]


def numbers_in(text: str) -> list[int]:
    return [int(each) for each in re.findall("[0-9]+", text)]


def server(*, patterns: list[str], beside: list[str], user: str) -> dict[str, object] | None:
    """Return the fields of `facts.ServerProgram`, preferring a server that lacks nothing."""
    lacks = {
        path: [name for name in beside if not path.with_name(name).exists()]
        for path in _matches(patterns)
    }
    if not lacks:
        return None
    path = min(lacks, key=lambda each: bool(lacks[each]))
    fields: dict[str, object] = {"path": str(path), "lacks": lacks[path]}
    with suppress(OSError):
        loaded = [line.rpartition(" (")[0] for line in text_of(APPARMOR_PROFILES).splitlines()]
        fields["profile"] = next((name for name in loaded if name in (str(path), path.name)), "")
    uid, gid = pwd.getpwnam(user)[2:4] if _has_user(user) else (NOBODY, NOBODY)
    # Only root, whose ID is 0, can run a program as another user.
    ids: dict[str, Any] = {} if os.geteuid() else {"user": uid, "group": gid, "extra_groups": []}
    try:  # Another user may be able to change the program, so root does not run it.
        version = run(path, "--version", timeout_s=VERSION_WITHIN_S, **ids)
    except (Failure, OSError, subprocess.TimeoutExpired) as error:
        return fields | {"error": str(error)}
    return fields | {"version": version}


def _has_user(name: str) -> bool:
    with suppress(KeyError):
        pwd.getpwnam(name)
        return True
    return False


def clock() -> float:
    return datetime.now(UTC).timestamp()


def listen(*, addresses: list[tuple[str, int]]) -> list[str]:
    """Listen on these addresses instead of the earlier ones. Returns an error or "" for each."""
    _stop_listening()
    timer = threading.Timer(LISTEN_FOR_S, _stop_listening)  # In case the connection is lost.
    timer.daemon = True
    timer.start()
    return [_error_of(_listen, *address) for address in addresses]


def _listen(host: str, port: int) -> None:
    entries = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    # As in `net/names.py`, link-local addresses are passed over.
    family, *_, address = min(entries, key=lambda each: str(each[4][0]).startswith("fe80:"))
    _listeners.append(socket.create_server(address, family=family))


def loopback(*, addresses: list[tuple[str, int]]) -> list[str]:
    """Return for each listener the loopback address to which it is bound, or ""."""
    bound = {port: host for host, port, *_ in (each.getsockname() for each in _listeners)}
    hosts = (bound.get(port, "") for _, port in addresses)
    return [host if host.startswith("127.") or host == "::1" else "" for host in hosts]


def _stop_listening() -> None:
    while _listeners:
        _listeners.pop().close()


def connect(*, addresses: list[tuple[str, int]]) -> list[str]:
    """Connect to each address. Returns an error or "" for each."""
    with ThreadPoolExecutor(len(addresses) + 1) as pool:
        return list(pool.map(lambda address: _error_of(_connect, *address), addresses))


def _connect(host: str, port: int) -> None:
    socket.create_connection((host, port), CONNECT_WITHIN_S).close()


def _error_of(action: Callable[[str, int], None], host: str, port: int) -> str:
    try:
        action(host, port)
    except OSError as error:
        return (error.strerror or str(error)).partition(" (while")[0].lower()
    return ""


# ---- changing the host


def install_packages(*, packages: list[str], server_unit: str) -> None:
    """Install Debian packages, and turn off the server that they start, if `server_unit` is one."""
    was_active = server_unit and "=active" in run("systemctl", "show", "-pActiveState", server_unit)
    run("sh", "-c", APT_UPDATE, shown="apt-get update")
    run(*APT.split(), "install", "--yes", "--no-install-recommends", "--no-remove", *packages)
    if server_unit and not was_active:
        with suppress(Failure):  # The unit is masked if the host already has a node.
            run("systemctl", "disable", "--now", server_unit)


def add_user(*, name: str) -> None:
    if not _has_user(name):
        run("useradd", "--system", name)


def install_python(*, files: list[tuple[str, int, int | None]]) -> str:
    """Add a Python to `PYTHONS`, and return its interpreter.

    It comes from the archive that follows the request, or else from uv. It takes its place only
    once it works and is on disk, and replaces a damaged copy of the same build.
    """
    with received(PYTHONS, files) as upload:
        if files:
            build = upload / files[0][0].removesuffix(".tar.gz")
            build.mkdir()
            tar = ["tar", "--no-same-owner", "--no-same-permissions", "--strip-components=1"]
            run("nice", *tar, "-xf", upload / files[0][0], "-C", build)
        else:
            run("nice", sys.executable, "-m", "venv", upload / "uv")
            _pip_install(upload / "uv", UV)
            uv = [f"{upload}/uv/bin/uv", "python", "install", "--no-cache", "--no-bin"]
            run("nice", *uv, f"--install-dir={upload}", PYTHON_VERSION)
            build = next(upload.glob(f"cpython-{PYTHON_VERSION}.*"))
        interpreter = f"bin/python{PYTHON_VERSION}"
        run(build / interpreter, "-I", "-c", PYTHON_PROGRAM)
        run("sync", "--file-system", upload)
        with suppress(FileNotFoundError):
            (PYTHONS / build.name).rename(upload / "damaged")
        build.rename(PYTHONS / build.name)
    run("sync", PYTHONS)
    return str(PYTHONS / build.name / interpreter)


def _pip_install(environment: Path, *arguments: str) -> None:
    pip = [f"{environment}/bin/python", "-m", "pip", "install", "--progress-bar=off", "--no-input"]
    run("nice", *pip, "--disable-pip-version-check", "--only-binary=:all:", *arguments)


def install(
    *,
    python: str,
    release: str,
    requirement: str,
    is_offline: bool,
    files: list[tuple[str, int, int | None]],
) -> None:
    """Create a virtual environment from the wheels and constraints that follow the request."""
    target = RELEASES / release
    with received(RELEASES, files) as upload:
        if _is_complete(target):
            return
        _remove_unused_releases()
        run("nice", python, "-m", "venv", "--clear", target)
        options = [f"--constraint={upload}/constraints.txt"]
        options += ["--no-index", f"--find-links={upload}"] if is_offline else []
        _pip_install(target, *options, f"{upload}/{requirement}")
        run("sync", "--file-system", target)
        packages = target.glob("lib/*/site-packages/*.dist-info")
        listing = "".join(f"{each.relative_to(target)}\n" for each in packages)
        write(target / COMPLETE, listing, is_public=True)
    run("sync", RELEASES)  # Otherwise the uploaded files could come back.


def _is_complete(release: Path) -> bool:
    """Whether a release was fully installed and still works.

    An upgrade of the host's Python can break an installation that was complete.
    """
    return (release / COMPLETE).exists() and _installation(f"{release}/bin/python") is not None


def _texts(pattern: str) -> Iterator[str]:
    for path in glob.glob(pattern):  # noqa: PTH207 - it skips the processes that end meanwhile.
        with suppress(OSError):
            yield text_of(Path(path))


def _remove_unused_releases() -> None:
    """Remove the installations that no unit, process, link or rollback refers to."""
    places = (f"{UNIT_DIR}/primacy-*", f"{RELEASES}/*.previous", "/proc/[0-9]*/cmdline")
    mentions = [os.path.realpath(LINK), *(text for each in places for text in _texts(each))]
    for each in RELEASES.iterdir():
        is_used = each.name == UPLOAD or any(f"{each}/" in text for text in mentions)
        if each.is_dir() and not is_used:
            (each / COMPLETE).unlink(missing_ok=True)
            shutil.rmtree(each)


def start(*, python: str, config: str, node: str, service: str) -> None:
    """Write the node's units for an installation, and start them."""
    # Stop the units if they exist and name another interpreter.
    if _start_command(UNIT_DIR / _units(service)[0])[:1] not in ([], [python]):
        run("systemctl", "stop", *_units(service))
    run(python, "-I", "-m", "primacy.cli.main", "service", "install", "-c", config, "-n", node)
    program = Path(python).with_name("primacy")
    if (LINK.is_symlink() or not LINK.exists()) and program != LINK:
        LINK.unlink(missing_ok=True)
        LINK.symlink_to(program)
        run("sync", LINK.parent)
    states = zip(_units(service), _shown("ActiveState", service), strict=True)
    if idle := [unit for unit, state in states if state != "active"]:
        run("systemctl", "restart", *idle)  # Unlike a start, this ends the pause after a failure.


def switch(*, python: str, config: str, node: str, service: str) -> None:
    """Restart all processes of a node from another installation, and note the one it had."""
    before = _start_command(UNIT_DIR / _units(service)[0])[0]
    if before != python and _installation(before):
        write(_previous_file(service), before, is_public=True)
    start(python=python, config=config, node=node, service=service)


def stop(*, service: str) -> None:
    run("systemctl", "stop", *_units(service))


def remove_service(*, python: str, config: str, node: str, service: str) -> None:
    run("systemctl", "stop", *_units(service))
    run(python, "-I", "-m", "primacy.cli.main", "service", "uninstall", "-c", config, "-n", node)


def remove_program() -> None:
    """Remove the installations, including one by hand, and their Pythons, but nothing else."""
    if LINK.is_symlink() and LINK.readlink().is_relative_to(PROGRAM_DIR):
        LINK.unlink()
    by_hand = ("pyvenv.cfg", "lib64", "lib", "include", "bin")
    has_one = (PROGRAM_DIR / "bin/primacy").exists()
    run("rm", "-rf", *(PROGRAM_DIR / name for name in by_hand if has_one), RELEASES, PYTHONS)
    with suppress(OSError):
        PROGRAM_DIR.rmdir()


def task(*, python: str, **request: object) -> object:
    """Run a function of `tasks.py` in an installation, passing on its progress."""
    other_lines: deque[str] = deque(maxlen=OUTPUT_LINES_MAX)
    answer: dict[str, Any] = {}
    with subprocess.Popen(
        [python, "-I", "-m", "primacy.deploy.tasks"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        close_fds=False,
    ) as process:
        assert process.stdin is not None
        with suppress(BrokenPipeError), process.stdin:
            json.dump(request, process.stdin)
        threading.Thread(target=_interrupt_on_hangup, args=[process], daemon=True).start()
        for line in process.stdout or ():
            if not line.startswith(MARK):
                other_lines.append(line)
            elif "progress" in (answer := json.loads(line.removeprefix(MARK))):
                send(**answer)
    if "result" not in answer:
        raise Failure(answer.get("error") or "".join(other_lines))
    return answer["result"]


def relay(*, path: str) -> None:
    """Connect to a Unix socket, answer, and then pass bytes both ways until the socket closes."""
    server = socket.socket(socket.AF_UNIX)
    os.chdir(Path(path).parent)  # The whole path may be too long for a socket.
    server.connect(Path(path).name)
    send(result=None)

    def forward_input() -> None:
        with suppress(OSError):
            while data := os.read(sys.stdin.fileno(), RELAY_BYTES):
                server.sendall(data)
            server.shutdown(socket.SHUT_WR)

    threading.Thread(target=forward_input, daemon=True).start()
    with suppress(OSError):
        while data := server.recv(RELAY_BYTES):
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
    sys.exit()


def _interrupt_on_hangup(process: subprocess.Popen[str]) -> None:
    """End a task's waiting when the administrator has gone. It finishes a restart first."""
    select.select([sys.stdin], [], [])  # No request arrives before the task has ended.
    process.send_signal(signal.SIGINT)


# ---- serving requests

READS: tuple[Callable[..., object], ...] = (
    *(missing, server, clock, listen, loopback, connect),
    *(config_path, secret_digest, file_states, names_in, mentioned, read, certificates, relay),
)
LOCKED: tuple[Callable[..., object], ...] = (
    *(survey, install_packages, add_user, put, replace, restore, write_pem),
    *(install_python, install, start, stop, remove_service, remove_program, task),
)
"""These wait for an operation that an interrupted run has left behind."""


def main() -> None:
    """Serve requests until one fails, since the input may then be in the middle of a file."""
    os.umask(0o022)
    os.chdir("/")
    operations = {each.__name__: each for each in (*READS, *LOCKED)}
    while (line := sys.stdin.buffer.readline()).endswith(b"\n"):
        request = json.loads(line)
        operation = operations[request.pop("operation")]
        try:
            with open(os.open(LOCK, os.O_RDONLY | os.O_CREAT, 0o600)) as lock:  # noqa: PTH123 - a descriptor.
                if operation in LOCKED:
                    _take(lock.fileno())
                send(result=operation(**request))
        except (Failure, OSError, subprocess.TimeoutExpired) as error:
            send(error=str(error))
            return


def _take(lock: int) -> None:
    """Wait for the host's lock. Child processes inherit it, and hold it if this process dies."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        send(progress="waiting for a step of another run to end")
        fcntl.flock(lock, fcntl.LOCK_EX)
    os.set_inheritable(lock, True)  # noqa: FBT003 - it takes no keywords.


if __name__ == "__main__":
    main()
