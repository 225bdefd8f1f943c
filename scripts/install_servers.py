"""Install the outside programs that tests need, and print the directory of each.

    .venv/bin/python scripts/install_servers.py [NAME...]

Each server is described by scripts/servers/NAME.toml, with any of these keys:

    debian = ["haproxy"]          Debian packages, installed system-wide (needs root)
    conda = ["postgresql=17"]     conda-forge packages, in DIRECTORY/bin (needs micromamba)
    npm = ["azurite@3.35.0"]      npm packages, in DIRECTORY/node_modules
    pip = ["moto[server]==5.1"]   PyPI packages, in a virtual environment at DIRECTORY
    shell = "..."                 Bash commands, run last and inside DIRECTORY; $SCRIPTS is scripts/
    soak = true                   install only when named, because only soak tests use it

Directories are shared between checkouts and readable by all users. Set PRIMACY_SERVERS to move
them. Installing again does nothing unless the description has changed.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parent
DEFAULT_CACHE = Path("/var/cache") if os.geteuid() == 0 else Path.home() / ".cache"
CACHE = Path(os.environ.get("PRIMACY_SERVERS", DEFAULT_CACHE / "primacy-servers")).absolute()
KEYS = {"debian", "conda", "npm", "pip", "shell", "soak"}


def run(*command, cwd=None):
    if shutil.which(command[0]) is None:
        sys.exit(f"{command[0]} is needed to install the test servers, but was not found.")
    if subprocess.run(command, cwd=cwd, stdout=sys.stderr, check=False).returncode:
        sys.exit(f"This command failed: {' '.join(map(str, command))}")


def build(directory, server):
    if "conda" in server:
        channel = ["--override-channels", "-c", "conda-forge"]
        run("micromamba", "create", "-qy", "-p", directory, *channel, *server["conda"])
    directory.mkdir(exist_ok=True)
    if "npm" in server:
        run("npm", "install", "--no-audit", "--no-fund", "--prefix", directory, *server["npm"])
    if "pip" in server:
        run(sys.executable, "-m", "venv", directory)
        run(directory / "bin/pip", "install", "--quiet", *server["pip"])
    if "shell" in server:
        run("bash", "-euo", "pipefail", "-c", server["shell"], cwd=directory)
    run("chmod", "-R", "a+rX", directory)


def install(name, server):
    if server.keys() <= {"debian", "soak"}:
        return Path("/usr")
    # A virtual environment is tied to one version of Python.
    identity = repr(server) + (sys.implementation.cache_tag if "pip" in server else "")
    directory = CACHE / f"{name}-{hashlib.sha256(identity.encode()).hexdigest()[:8]}"
    finished = directory / ".installed"
    if finished.exists():
        return directory
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not finished.exists():
            sys.stderr.write(f"Installing {name} into {directory}\n")
            shutil.rmtree(directory, ignore_errors=True)
            build(directory, server)
            finished.touch()
    return directory


def main():
    os.umask(0o022)
    os.environ["SCRIPTS"] = str(SCRIPTS)
    files = sorted(SCRIPTS.glob("servers/*.toml"))
    servers = {file.stem: tomllib.loads(file.read_text()) for file in files}
    names = sys.argv[1:] or [name for name in servers if not servers[name].get("soak")]
    for name in names:
        if name not in servers:
            sys.exit(f"Unknown server {name!r}. Choose from: {', '.join(servers)}.")
        if unknown := servers[name].keys() - KEYS:
            sys.exit(f"Unknown keys in {name}.toml: {', '.join(sorted(unknown))}.")
    if packages := {each for name in names for each in servers[name].get("debian", ())}:
        run("bash", SCRIPTS / "install-debian.sh", *sorted(packages))
    for name in names:
        sys.stdout.write(f"{install(name, servers[name])}\n")


if __name__ == "__main__":
    main()
