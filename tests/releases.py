"""The releases of primacy, and their source code for the compatibility tests.

A release is taken from `$PRIMACY_RELEASES/primacy-VERSION.tar.gz` if that file exists, and
otherwise from Git. `python -m tests.releases DIR` writes these archives.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

COMMITS = {
    "0.1.0": "7c544ea",
    "0.2.0": "5772d46e",
    "0.3.0": "e2b194a9",
    "0.4.0": "1942e86b",
    "0.5.0": "4475ff49",
    "0.6.0": "aa96793a",
    "0.7.0": "356b42d6",
    "0.8.0": "dbce077c",
}
PREVIOUS = list(COMMITS)[-1]
REPOSITORY = Path(__file__).parents[1]


def since(first):
    """Return `first` and all later releases, oldest first."""
    versions = list(COMMITS)
    return versions[versions.index(first) :]


def archive_name(version):
    return f"primacy-{version}.tar.gz"


def source_archive(version):
    """Return a compressed tar file with one top directory, or raise `LookupError`."""
    directory = os.environ.get("PRIMACY_RELEASES")
    if directory and (path := Path(directory, archive_name(version))).exists():
        return path.read_bytes()
    options = ["--format=tar.gz", "-1", f"--prefix=primacy-{version}/"]
    command = ["git", "-C", REPOSITORY, "archive", *options, COMMITS[version]]
    try:
        return subprocess.run(command, capture_output=True, check=True).stdout
    except FileNotFoundError, subprocess.CalledProcessError:
        raise LookupError(
            f"release {version} (commit {COMMITS[version]}) is not in this checkout. Run"
            " `git fetch --unshallow`, or run `python -m tests.releases DIR` in a full clone and"
            " set PRIMACY_RELEASES=DIR"
        ) from None


def unpack(version, directory):
    """Put a release's files into `directory` and return it. Skips the test if there are none."""
    try:
        archive = source_archive(version)
    except LookupError as error:
        pytest.skip(f"unavailable: {error}")
    directory.mkdir(exist_ok=True)
    command = ["tar", "-xz", "--strip-components=1", "-C", directory]
    subprocess.run(command, input=archive, check=True)
    return directory


def write_archives(directory):
    directory.mkdir(parents=True, exist_ok=True)
    for version in COMMITS:
        (directory / archive_name(version)).write_bytes(source_archive(version))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    try:
        write_archives(Path(sys.argv[1]))
    except (LookupError, OSError) as error:
        sys.exit(str(error))
