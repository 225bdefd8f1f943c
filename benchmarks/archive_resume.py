"""Measures how resuming the log and listing the archive depend on the number of base backup parts.

The archive is a directory. Its listings are padded with parts that do not exist, and each page of
1,000 names takes 20 ms, as in a bucket.
"""

import bisect
import statistics
import sys
import tempfile
import time
from pathlib import Path

import msgspec

from primacy.backup.archive import Archive, create_label
from primacy.backup.directory import PAGE_OBJECTS, Directory, Stored
from primacy.backup.location import parse_location
from primacy.backup.storage import Storage

sys.path.append(str(Path(__file__).parents[1]))
from tests.unit.backup.given import Primary

BACKUPS, PAGE_S, ROUNDS = 10, 0.02, 5


class Padded(Directory):
    parts: tuple[str, ...] = ()

    def pages(self, prefix, after, timeout_s):
        real = {k: v for page in super().pages(prefix, after, timeout_s) for k, v in page.items()}
        start = bisect.bisect_right(self.parts, max(prefix, after))
        end = bisect.bisect_left(self.parts, prefix + "~")
        while True:
            time.sleep(PAGE_S)
            names = sorted({*real, *self.parts[start : min(end, start + PAGE_OBJECTS)]})
            page = {name: real.pop(name, Stored(1 << 20, 0)) for name in names[:PAGE_OBJECTS]}
            yield page
            if len(page) < PAGE_OBJECTS:
                return
            start = max(start, bisect.bisect_right(self.parts, max(page)))


def measure(directory, parts, base_format):
    storage = Storage(parse_location(directory), {})
    backend = vars(storage)["_backend"] = Padded(Path(directory))
    create_label(storage, "", "shop", "sqlite", "owner")
    archive, names = Archive(storage), []
    primary = Primary(archive)
    for _ in range(BACKUPS):
        primary.write(1)
        base = msgspec.structs.replace(primary.upload(format=base_format), parts=parts // BACKUPS)
        archive.save(base)
        names += base.part_names
    backend.parts, resumes, listings = tuple(sorted(names)), [], []
    for epoch in range(2, 2 + ROUNDS):
        began = time.monotonic()
        primary = Primary(archive, epoch, primary.log)
        primary.write(1)
        resumes.append(time.monotonic() - began)
        began = time.monotonic()
        assert len(archive.catalog().whole_bases) == BACKUPS
        listings.append(time.monotonic() - began)
    return statistics.median(resumes), statistics.median(listings)


def main():
    for base_format in (2, 1):
        for parts in (10, 1_000_000):
            with tempfile.TemporaryDirectory() as directory:
                resume_s, listing_s = measure(directory, parts, base_format)
            print(
                f"format {base_format}, {parts} parts: the log resumes in {resume_s * 1e3:.0f} ms;"
                f" a listing for upkeep takes {listing_s * 1e3:.0f} ms"
            )


if __name__ == "__main__":
    main()
