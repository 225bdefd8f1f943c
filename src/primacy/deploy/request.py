"""What a command asks of a deployment, and what it gets back."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from primacy.cluster.control.answers import ClusterAnswer
from primacy.config import Config
from primacy.config.loader import CONFIG_NAME
from primacy.deploy.certificates import OUTDATED
from primacy.deploy.plan import Mode
from primacy.deploy.servers import ServerVersion

TIMEOUT_S = 300.0
OUTDATED_NOTE = f"{OUTDATED}. Run `primacy config fetch`."


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The choices of the command that starts a deployment.

    `user` is the SSH user, and `wheelhouse` a directory of wheels for hosts without a package
    index. `only` names the nodes that are being added or replaced, and is empty for the whole
    cluster. `version` is the database version that they need, if the running cluster has told it.
    """

    destinations: Mapping[str, str] = field(default_factory=dict)
    """The SSH destination of each node that is not reached at its address."""
    user: str = ""
    wheelhouse: Path | None = None
    install_packages: bool = False
    timeout_s: float = TIMEOUT_S
    mode: Mode = "deploy"
    only: frozenset[str] = frozenset()
    file_name: str = CONFIG_NAME
    """The name of the configuration file on this machine."""
    version: ServerVersion = field(default_factory=ServerVersion)
    resets_password: bool = False
    force: bool = False
    """Whether the switchover of an upgrade may leave something behind."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The cluster at the end of a deployment, whose nodes are healthy."""

    status: ClusterAnswer
    config: Config
    users: Sequence[str]
    refused: Mapping[str, str]
    """For each user who could not log in with the password in this directory, the reason."""
    is_directory_outdated: bool = False

    @property
    def warnings(self) -> list[str]:
        """The problems that are left to the administrator, each with its remedy."""
        problems = [f"{e.message}. {e.remedy}" for e in self.status.findings if e.is_problem]
        return problems + ([OUTDATED_NOTE] if self.is_directory_outdated else [])
