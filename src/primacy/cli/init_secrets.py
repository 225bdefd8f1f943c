"""The secret files that `primacy init` takes from the user and puts beside the configuration."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from primacy.backup.credentials import key_files, read_credentials, resolved_credentials
from primacy.config import Problem
from primacy.config.notify import read_url
from primacy.config.secret import token_rule
from primacy.errors import Rejected
from primacy.security.bundles import write_file
from primacy.textfile import read_text

STORAGE_KEY_FILE = "backup.service-account.json"


@dataclass(frozen=True, slots=True)
class FileOption:
    key: str
    """The configuration key that names the file."""
    name: str
    """The name of the copy. A file that is already in the directory keeps its own."""
    check: Callable[[Path], object]
    """Raises `Rejected` if the content is invalid."""


def _check_key(path: Path) -> None:
    if rule := token_rule(read_text(path).strip()):
        raise Rejected(f"the key {rule}", hint="`openssl rand -hex 32` makes one.")


def _check_url(path: Path) -> None:
    read_url(path, must_be_private=False)


FILE_OPTIONS = {
    "--notify-webhook-file": FileOption("notify.webhook_file", "webhook.url", _check_url),
    "--notify-heartbeat-file": FileOption("notify.heartbeat_file", "heartbeat.url", _check_url),
    "--backup-key-file": FileOption("backup.key_file", "backup.key", _check_key),
    "--backup-credentials-file": FileOption(
        "backup.credentials_file", "backup.credentials", read_credentials
    ),
}


@dataclass(slots=True)
class GivenFiles:
    """Reads and checks the files. Nothing is written before `write`."""

    directory: Path
    names: dict[str, str] = field(default_factory=dict)
    """The value of each configuration key."""
    problems: list[Problem] = field(default_factory=list)
    _texts: dict[str, str] = field(default_factory=dict, repr=False)

    def read(self, paths: Mapping[str, Path | None]) -> None:
        """`paths` has the value of each of the `FILE_OPTIONS`."""
        for option, path in paths.items():
            if str(path).startswith(("http:/", "https:/")):
                self.problems.append(Problem(option, "", "takes a file. Save the URL in one"))
                continue
            try:
                if path is not None:
                    self._read_one(FILE_OPTIONS[option], path)
            except Rejected as error:
                self.problems.append(Problem(option, repr(str(path)), str(error)))

    def write(self) -> None:
        for name, text in self._texts.items():
            write_file(self.directory / name, text.encode())

    def _read_one(self, option: FileOption, path: Path) -> None:
        if path.is_fifo():
            raise Rejected("it is a pipe", hint="Save its content in a file.")
        option.check(path)
        text = read_text(path)
        # Credentials can name a key file. Copy that too, and make them name the copy.
        if option.key == "backup.credentials_file":
            for setting, key_file in key_files(resolved_credentials(path)).items():
                copy = self._add(Path(key_file), STORAGE_KEY_FILE, read_text(Path(key_file)))
                text = text.replace(read_credentials(path)[setting], copy)
        self.names[option.key] = self._add(path, option.name, text)

    def _add(self, source: Path, name: str, text: str) -> str:
        """Note a file for `write`, and return its name in the directory."""
        is_here = source.resolve().parent == self.directory.resolve()
        is_hidden = source.resolve().name.startswith(".")  # No host would get it.
        if is_here and not is_hidden and text == read_text(source):
            name = source.resolve().name
        elif (target := self.directory / name).exists() and read_text(target) != text:
            raise Rejected(f"{target} exists and is never overwritten", hint="Rename it.")
        self._texts[name] = text
        return name
