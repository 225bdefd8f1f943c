"""What a host reports about itself before anything is changed."""

import re

import msgspec


class Installation(msgspec.Struct, frozen=True):
    """A Python environment with primacy."""

    python: str
    release: str
    level: int
    """The highest feature level that it supports."""

    @property
    def age(self) -> tuple[tuple[int, ...], int]:
        """A key that sorts older releases first."""
        # Leave out a suffix, as in `0.7.0rc1`.
        numbers = re.split(r"[^\d.]", self.release)[0]
        return tuple(int(each) for each in numbers.split(".") if each), self.level


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """The two systemd units of a node."""

    installation: Installation | None
    """None if the program that the units name is gone or broken."""
    previous: Installation | None = None
    """The installation before the last switch, to which `--rollback` returns."""
    is_active: bool = True
    is_stopped: bool = False
    """Whether both units are inactive or have failed. A node may be neither this nor active."""


class Disk(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a node."""

    has_certificate: bool
    has_state: bool
    level: int
    """The cluster's feature level as the node last recorded it, or 0."""
    free_bytes: int
    series: str = ""
    """The major version of its data, if its files tell."""
    bin_dir: str = ""
    """Where an upgrade has told it to look for that version."""


class ServerProgram(msgspec.Struct, frozen=True, kw_only=True):
    """The database server that a new node would use."""

    path: str
    version: str = ""
    """What it prints for `--version`."""
    error: str = ""
    """Why it does not run."""
    lacks: tuple[str, ...] = ()
    """The programs that should be in its directory and are not."""
    profile: str = ""
    """The name of the AppArmor profile that is loaded for it."""


class FileState(msgspec.Struct, frozen=True):
    digest: str
    modified_s: float
    """When it was last modified, by the clock of the machine that has it."""


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """All that is known about one host. Its `disks` are keyed by the names of its nodes."""

    has_systemd: bool
    has_apt: bool
    has_dnf: bool = False
    python: str
    """The interpreter for a new installation, or empty if the host has no usable one."""
    processor: str
    has_venv: bool
    """Whether the distribution's Python can create the environment in which uv is installed."""
    has_release: bool
    """Whether the release that runs the command is completely installed."""
    release_name: str = ""
    """The directory in which it is or will be installed."""
    has_program: bool
    free_bytes: int
    config_path: str
    config_text: str
    is_config_lost: bool = False
    """Whether the file is missing or invalid, so that `config_text` is what will replace it."""
    secret_digest: str
    """The hash of the cluster secret on the host, or empty if it has none."""
    has_seed: bool
    """Whether it has the initial data of `primacy init --from`."""
    services: dict[str, Service]
    """By the name of the agent's unit, including those of other clusters."""
    disks: dict[str, Disk]
    missing: tuple[str, ...] = ()
    """The engine's programs and users that the host lacks."""
    files: dict[str, FileState] = {}
    """The configuration file and the files that it names, as far as they exist on the host."""
    spare_files: tuple[str, ...] = ()
    """The copies that it keeps of the administrator's own files."""
    server: ServerProgram | None = None
    clock_offset_s: float = 0.0
    """How far its clock is ahead of this machine's, give or take `clock_error_s`."""
    clock_error_s: float = 0.0
