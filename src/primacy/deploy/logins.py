"""How this machine logs in to each host. A deployment notes it for the commands that follow."""

from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec

from primacy.config import Config, is_loopback
from primacy.config.loader import LOGINS_NAME
from primacy.deploy import ssh
from primacy.errors import NotFound, Rejected
from primacy.runtime.files import replace_file
from primacy.textfile import read_text


class Login(msgspec.Struct, frozen=True, omit_defaults=True):
    """An SSH destination, and the user to log in as unless it names one. Empty is SSH's default."""

    destination: str
    user: str = ""

    @property
    def command(self) -> list[str]:
        return ssh.command_line(self.destination, self.user)


Logins = dict[str, Login]
"""By the address of the host in the configuration. Nodes with the same address share one."""


def is_deployed(config: Config) -> bool:
    return (config.directory / LOGINS_NAME).exists()


def read_logins(directory: Path) -> Logins:
    path = directory / LOGINS_NAME
    try:
        return msgspec.json.decode(read_text(path), type=Logins)
    except NotFound:
        return {}
    except msgspec.DecodeError as error:
        hint = "Delete it. `primacy deploy` writes it again."
        raise Rejected(f"{path} is invalid: {error}", hint=hint) from None


def encode_logins(logins: Logins) -> bytes:
    return msgspec.json.format(msgspec.json.encode(logins, order="sorted")) + b"\n"


def save_logins(directory: Path, logins: Logins) -> None:
    saved = read_logins(directory)
    if saved | logins != saved:
        replace_file(directory / LOGINS_NAME, [encode_logins(saved | logins)], mode=0o644)


def logins_for(
    config: Config,
    destinations: Mapping[str, str] | None = None,
    user: str = "",
    only: Collection[str] = (),
) -> Logins:
    """Combine the options `--ssh` and `--ssh-user` with the logins that were noted before.

    With `only`, `user` does not replace the noted user of the other nodes.
    """
    new_destinations = {}
    for node, destination in (destinations or {}).items():
        if node not in config.nodes:
            raise Rejected(
                f"--ssh names the unknown node {node!r}",
                hint=f"The nodes are {', '.join(config.members)}.",
            )
        new_destinations[config.node(node).host] = destination
    saved_logins = read_logins(config.directory)
    usual_user = user or next((each.user for each in saved_logins.values()), "")
    affected_hosts = {config.node(node).host for node in only or config.members}
    logins = {}
    for host in (config.node(node).host for node in config.members):
        if is_loopback(host):
            raise Rejected(
                f"{host} is an address of this machine only",
                hint="Give `primacy init` the hosts' addresses."
                " For a local cluster, use `primacy up`.",
            )
        login = saved_logins.get(host, Login(host, usual_user))
        own_user = user if user and host in affected_hosts else login.user
        logins[host] = Login(new_destinations.get(host, login.destination), own_user)
    return logins
