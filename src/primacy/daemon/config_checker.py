"""The program that checks a new configuration on one host. The agent starts it.

It reads a request from its first line of input and prints the answer. A process of its own can be
killed if a mount hangs. `operations/config_check/` has the exchange with the command.

To show that all nodes reach the same backup archive, each writes a small object there, its
*marker*, and lists those of the others. The program removes its marker when its input ends.
"""

import hashlib
import io
import re
import sys
from collections.abc import Iterator, Set
from contextlib import ExitStack, redirect_stdout, suppress
from pathlib import Path

import msgspec

from primacy.backup.archive import LABEL, Archive, check_owner, read_label
from primacy.backup.storage import STAGING, Storage
from primacy.config import Config, ConfigRejected, Problem
from primacy.config.changes import changes, refusals
from primacy.config.loader import read_config_text
from primacy.daemon.services import SERVICES
from primacy.errors import NotFound, PrimacyError
from primacy.model import NodeId
from primacy.node.adapter import adapter_for, server_setting_problems
from primacy.node.preflight import port_problem
from primacy.operations.backup.access import CHECK_RETRY_S, passphrase_of, reason_of, storage_of
from primacy.operations.config_check.records import ARCHIVE_KEYS, Answer, Request
from primacy.operations.config_sync import is_approved, parsed, untrusted_code
from primacy.security.inspection import tls_problems

# The names of server settings that take a path, such as `ssl_ca`, and of those whose file the
# server creates, such as `slow_query_log_file`.
_PATH_SETTING = re.compile(r".*(file|dir|director(y|ies)|path|[_-](ca|cert|key|crl))", re.I)
_OUTPUT_SETTING = re.compile(r".*(log|pid).*file", re.I)


def check(
    before: Config, request: Request, node: NodeId, cleanup: ExitStack, *, is_approved: bool = False
) -> Answer:
    """Return what stands in the way of the new file on this host. `before` is the current one.

    Only what changes is checked, so that an existing fault does not stand in the way of a repair.
    """
    after, problems = parsed(request.text, before.directory)
    if after is None or problems:
        return Answer(node=node, problems=tuple(problems))
    if problems := refusals(before, after, is_approved=is_approved) or untrusted_code(
        before, after
    ):
        return Answer(node=node, problems=tuple(problems))
    keys = {each.key for each in changes(before, after)}
    secrets = {}
    markers = None
    problems = [*_network_problems(before, after, node, keys)]
    problems += engine_problems(before, after) if node in after.data_nodes else ()
    try:
        if "api.token_file" in keys:
            secrets["api.token_file"] = after.api_token() or ""
        if node in after.data_nodes and after.backup.url and keys & ARCHIVE_KEYS:
            secrets["backup.key_file"] = passphrase_of(after.backup, after.directory)
            markers = _try_archive(after, request, node, cleanup)
    except ConfigRejected as error:
        problems += error.problems
    except (PrimacyError, OSError) as error:
        problems.append(Problem("backup", "", reason_of(error)))
    # The command compares the nodes' secrets by these hashes. They pass through the store, so they
    # are salted and slow to compute.
    fingerprints = {
        key: hashlib.scrypt(secret.encode(), salt=request.id.encode(), n=1 << 14, r=8, p=5).hex()
        for key, secret in secrets.items()
        if secret
    }
    return Answer(node=node, problems=tuple(problems), fingerprints=fingerprints, markers=markers)


def _network_problems(
    before: Config, after: Config, node: NodeId, keys: Set[str]
) -> Iterator[Problem]:
    if any(key.startswith("tls.") for key in keys):
        yield from tls_problems(after, node)
    host = after.node(node).listen or after.node(node).host
    for name, service in SERVICES.items():
        is_new = service.is_enabled(after, node) and not service.is_enabled(before, node)
        if is_new and service.port is not None:
            yield from port_problem(f"the {name} port", host, service.port(after, node))


def engine_problems(before: Config, after: Config) -> Iterator[Problem]:
    """Yield why the server of this host could not run with the changes to its section."""
    keys = {each.key for each in changes(before, after)}
    if not any(key.startswith(f"{after.cluster.engine}.") for key in keys):
        return

    def problems_of(config: Config) -> list[Problem]:
        return [*adapter_for(config).program_problems(config), *server_setting_problems(config)]

    if new_problems := problems_of(after):
        # Only new problems count, since a plugin's variables work although they are refused here.
        old_problems = problems_of(before)
        yield from (each for each in new_problems if each not in old_problems)
    engine = after.cluster.engine
    for name, value in getattr(getattr(after, engine), "settings", {}).items():
        key = f"{engine}.settings.{name}"
        # Of a list of paths, only the first is checked.
        path = Path(re.split("[,:]", str(value))[0])
        if key in keys and path.is_absolute() and _PATH_SETTING.fullmatch(name):
            required_path = path.parent if _OUTPUT_SETTING.fullmatch(name) else path
            if not required_path.exists():
                yield Problem(key, repr(value), f"{required_path} does not exist")


def _try_archive(
    config: Config, request: Request, node: NodeId, cleanup: ExitStack
) -> frozenset[NodeId]:
    """Open the archive if it exists, write this node's marker, and return whose markers it has."""
    storage = storage_of(config.backup, config.directory)
    stem = f"{STAGING}{request.id}-"
    storage.retry_for_s = CHECK_RETRY_S
    # An existing archive has a label that names its cluster. Opening it tests the key.
    if (label := read_label(storage)) is not None:
        check_owner(label, request.archive_owner, storage.url)
        Archive(storage, passphrase_of(config.backup, config.directory))
    # The cluster already has an archive at this URL, so it must not look empty from here.
    elif request.archive_url == config.backup.url:
        raise NotFound(f"there is no {LABEL} at {storage.url}", hint="Mount the archive.")
    is_new = storage.is_directory and not Path(storage.url).exists()
    storage.create_directory()
    cleanup.callback(_remove_marker, storage, stem + node, with_directory=is_new)
    storage.put(stem + node, io.BytesIO(b"marker"), replace=False)
    names = storage.list(STAGING)
    return frozenset(NodeId(each.removeprefix(stem)) for each in names if each.startswith(stem))


def _remove_marker(storage: Storage, name: str, *, with_directory: bool) -> None:
    with suppress(PrimacyError, OSError):  # Otherwise the archive's upkeep removes it.
        storage.delete(name)
        if with_directory:
            Path(storage.url, STAGING).rmdir()
            Path(storage.url).rmdir()


def main() -> None:
    path = Path(sys.argv[1])
    node = NodeId(sys.argv[2])
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    before, problems = parsed(read_config_text(path), path.absolute().parent)
    with ExitStack() as cleanup:
        with redirect_stdout(sys.stderr):  # The user's SQL functions may print.
            if before is None:
                answer = Answer(node=node, problems=tuple(problems))
            else:
                is_trusted = is_approved(path, request.text)
                answer = check(before, request, node, cleanup, is_approved=is_trusted)
        sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
        sys.stdout.buffer.flush()
        sys.stdin.buffer.read()


if __name__ == "__main__":
    main()
