"""Makes the time and random numbers repeatable, so that a replica can run a statement again.

A VFS supplies the time, also to defaults and triggers. `random()` and `randomblob()` use a
generator that is seeded for each statement.
"""

import random
from collections.abc import Callable

import apsw

UNIX_EPOCH_JULIAN_MS = 210_866_760_000_000
"""SQLite counts milliseconds since noon in Greenwich on November 24, 4714 B.C."""


class FrozenTime(apsw.VFS):
    """The default VFS, with a clock that is fixed at `now_ms`.

    It must outlive the connections that use it. Only the clock method is overridden, because apsw's
    `exclude=` would leave missing methods that crash the process at open.
    """

    def __init__(self) -> None:
        self.now_ms = 0
        self.name = f"primacy-{id(self):x}"
        super().__init__(self.name, "")

    def xCurrentTimeInt64(self) -> int:  # noqa: N802  # SQLite's name.
        return UNIX_EPOCH_JULIAN_MS + self.now_ms


class SeededRandom:
    """Implements `random()` and `randomblob()`. Call `reseed` before each statement."""

    def __init__(self, *, blob_bytes_max: int) -> None:
        self._blob_bytes_max = blob_bytes_max
        self._seed = 0
        self._generator: random.Random | None = None

    def reseed(self, seed: int) -> None:
        self._seed = seed
        self._generator = None  # Seed lazily, since that costs more than most statements.

    def register(self, connection: apsw.Connection) -> None:
        connection.create_scalar_function("random", self._integer, 0)
        connection.create_scalar_function("randomblob", self._blob, 1)

    def _integer(self, *_nothing: object) -> int:
        return self._seeded_generator().getrandbits(64) - (1 << 63)

    def _blob(self, *sizes: object) -> bytes:
        """Like SQLite's `randomblob()`, this returns at least one byte."""
        (size,) = sizes
        count = int(size) if isinstance(size, int | float | str) and _is_number(size) else 1
        if count > self._blob_bytes_max:
            raise apsw.TooBigError("string or blob too big")
        return self._seeded_generator().randbytes(max(1, count))

    def _seeded_generator(self) -> random.Random:
        if self._generator is None:
            self._generator = random.Random(self._seed)
        return self._generator


def _is_number(size: int | float | str) -> bool:
    try:
        int(size)
    except ValueError:
        return False
    return True


class Determinism:
    """Gives each of a writer's statements a fixed time and seed, if it needs them."""

    def __init__(
        self, *, now_ms: Callable[[], int], seeds: random.Random, blob_bytes_max: int
    ) -> None:
        self.time = FrozenTime()
        self.rng = SeededRandom(blob_bytes_max=blob_bytes_max)
        self.seed = 0
        self._now_ms = now_ms
        self._seeds = seeds

    @property
    def now_ms(self) -> int:
        return self.time.now_ms

    def next_statement(self, *, reads_time: bool, draws: bool) -> None:
        """Read the clock if the statement `reads_time`, and choose a seed if it `draws` numbers."""
        if reads_time:
            self.time.now_ms = self._now_ms()
        if draws:
            self.seed = self._seeds.getrandbits(63)
            self.rng.reseed(self.seed)
