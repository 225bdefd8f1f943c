"""Packs the running primacy into a wheel, and pins the dependencies that it runs with.

The wheel is made from the installed files, so it needs neither the checkout nor an index.
"""

import base64
import hashlib
import io
import re
import shlex
import zipfile
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path

import primacy
from primacy.config import Config
from primacy.deploy.facts import Installation
from primacy.deploy.remote import PYTHON_VERSION, RELEASES
from primacy.errors import Rejected
from primacy.runtime.extras import install_command, install_hint
from primacy.runtime.features import NEWEST_LEVEL

CONSTRAINTS = Path(primacy.__file__).with_name("constraints.txt")
"""The versions with which this release was tested. `make lock` writes the file."""
WHEEL_FILE = b"Wheel-Version: 1.0\nGenerator: primacy\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
_REQUIREMENT = re.compile(r"([\w.-]+)\s*(?:\[([^]]*)\])?[^;]*(?:;(.*))?")
"""Splits `name[extras] >= 1.0; condition` into the name, the extras and the condition."""
_EXTRA = re.compile(r"""extra\s*==\s*['"]([^'"]+)""")


@dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    version: str
    name: str
    """The name of its directory on a host, which differs if any file or dependency does."""
    extras: tuple[str, ...]
    pins: Mapping[str, str]
    """The installed version of each direct or indirect dependency, by its name."""
    contents: Mapping[str, bytes] = field(repr=False)
    """The files of the wheel, by their paths in it."""

    @property
    def installation(self) -> Installation:
        return Installation(str(RELEASES / self.name / "bin/python"), self.version, NEWEST_LEVEL)

    @property
    def wheel_name(self) -> str:
        return f"primacy-{self.version}-py3-none-any.whl"

    @property
    def requirement(self) -> str:
        return self.wheel_name + (f"[{','.join(self.extras)}]" if self.extras else "")

    @property
    def constraints(self) -> list[str]:
        return [f"{name}=={version}" for name, version in sorted(self.pins.items())]

    def wheel(self) -> bytes:
        record_name = f"primacy-{self.version}.dist-info/RECORD"
        record = []
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as wheel:
            for name, content in self.contents.items():
                wheel.writestr(name, content)
                digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=")
                record.append(f"{name},sha256={digest.decode()},{len(content)}\n")
            wheel.writestr(record_name, "".join([*record, f"{record_name},,\n"]))
        return packed.getvalue()


def running_release(config: Config) -> Release:
    """Describe this program, with the extras that `config` needs. Raises `Rejected`."""
    try:
        distribution = metadata.distribution("primacy")
    except metadata.PackageNotFoundError:
        raise Rejected("this primacy is not an installed package", hint=install_hint("")) from None
    wanted = {config.cluster.engine, config.store.service, "etcd" if config.etcd.enabled else ""}
    extras = tuple(
        sorted(wanted.intersection(distribution.metadata.get_all("Provides-Extra") or ()))
    )
    pins: dict[str, str] = {}
    _pin(distribution, extras, pins, seen=set())
    package = Path(primacy.__file__).parent
    contents = {
        f"primacy/{path.relative_to(package)}": path.read_bytes()
        for path in sorted(package.rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts and not path.name.startswith(".")
    }
    identity: list[object] = [distribution.version, extras, sorted(pins.items())]
    identity += [(name, hashlib.sha256(content).digest()) for name, content in contents.items()]
    name = f"{distribution.version}-{hashlib.sha256(repr(identity).encode()).hexdigest()[:8]}"
    info = f"primacy-{distribution.version}.dist-info"
    contents[f"{info}/WHEEL"] = WHEEL_FILE
    for each in ("METADATA", "entry_points.txt", "licenses/LICENSE"):
        if text := distribution.read_text(each):
            contents[f"{info}/{each}"] = text.encode()
    return Release(
        version=distribution.version, name=name, extras=extras, pins=pins, contents=contents
    )


def _pin(
    package: metadata.Distribution, extras: Collection[str], pins: dict[str, str], seen: set[str]
) -> None:
    """Add the installed versions of all that a package requires, directly or not.

    Conditions other than extras are left to the host, where a pin that is not needed does nothing.
    """
    for name, its_extras, condition in _requirements(package, extras):
        try:
            required = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            # A missing package is an error, unless it has a condition besides its extra, such as a
            # platform.
            if not _EXTRA.sub("", condition).strip(" '\""):
                hint = install_hint(next(iter(_EXTRA.findall(condition)), ""))
                raise Rejected(f"the package {name} is not installed here", hint=hint) from None
            continue
        pins[_normalized(name)] = required.version
        if (key := f"{name}{its_extras}") not in seen:
            seen.add(key)
            _pin(required, its_extras, pins, seen)


def _requirements(
    package: metadata.Distribution, extras: Collection[str]
) -> Iterator[tuple[str, list[str], str]]:
    """Yield the name, the extras and the condition of each requirement that `extras` need."""
    for match in filter(None, map(_REQUIREMENT.match, package.requires or ())):
        name, its_extras, condition = match.groups("")
        needed_by = set(_EXTRA.findall(condition))
        if not needed_by or needed_by.intersection(extras):
            yield name, its_extras.replace(",", " ").split(), condition


def _normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def untested_note(pins: Mapping[str, str]) -> str:
    """Name the pins that differ from the tested versions. Empty if there are none."""
    tested: dict[str, list[str]] = {}
    for name, version in re.findall(r"^([\w.-]+)==(\S+)", CONSTRAINTS.read_text(), re.MULTILINE):
        tested.setdefault(name, []).append(version)
    others = [name for name in sorted(pins.keys() & tested) if pins[name] not in tested[name]]
    if not others:
        return ""
    listed = "".join(f"  {name} {pins[name]} (tested: {tested[name][-1]})\n" for name in others)
    command = install_command("--constraint", str(CONSTRAINTS), *others)
    return (
        "the hosts get this machine's versions of primacy's dependencies, and these differ from the"
        f" tested ones:\n{listed}To use the tested versions, run: {command}"
    )


def wheels_in(directory: Path, release: Release) -> dict[str, Path]:
    """Return the wheels of a wheelhouse, or raise `Rejected` if it lacks a dependency."""
    wheels: dict[str, Path] = {}
    available = set()
    for path in sorted(directory.glob("*-*-*.whl")):
        name, version, *_ = path.name.split("-")
        name = _normalized(name)
        # Leave out primacy itself, and other versions of a pinned package.
        if name != "primacy" and release.pins.get(name, version) == version:
            wheels[path.name] = path
            available.add(f"{name}=={version}")
    if lacking := [each for each in release.constraints if each not in available]:
        download = ["pip", "download", "--no-deps", "--dest", str(directory), *lacking]
        raise Rejected(
            f"{directory} lacks {len(lacking)} of the wheels that this primacy runs with",
            hint=f"On Linux with Python {PYTHON_VERSION}, an index and the hosts' kind of"
            f" processor, run: {shlex.join(download)}",
        )
    return wheels
