"""An engine whose log has one byte for each position, and whose database is that log."""

import io
from itertools import batched

from primacy.backup.catalog import SHARING_FORMAT, Base, part_name
from primacy.backup.claims import Claims
from primacy.backup.downloading import parts
from primacy.backup.restoring import plan_restore, read_chunks
from primacy.backup.sharing import choose_parent
from primacy.backup.uploading import Upload, new_base_id, upload_base
from primacy.backup.writing import LogArchiver
from primacy.engines.archiving import BaseInfo, Checked, LogPoint, Target
from primacy.model import Position

START_S = 6000


def ignore(_):
    pass


class Primary:
    """`log` has the epoch of each record. Record n commits at START_S + n."""

    can_pause = True
    padding = b""
    """Makes base backups larger."""

    def __init__(self, archive, epoch=1, log=(), claims=(), archived_s=0, first_epoch=0, **more):
        self.archive, self.epoch, self.log = archive, epoch, [*log, epoch]
        known = dict.fromkeys(range(epoch + 1), "id:original") | dict(claims)
        self.archiver = LogArchiver(
            archive, self, self.end, Claims(known, archived_s, **more), first_epoch
        )

    @property
    def end(self):
        return Position(self.epoch, len(self.log))

    def epoch_ends(self):
        return {epoch: n for n, epoch in enumerate(self.log, 1) if epoch != self.epoch}

    def read_log(self, after, until, out):
        out.write(bytes(self.log[after.sequence : until.sequence]))
        return LogPoint(until, START_S + until.sequence)

    def write_base(self, out, scratch, archived):
        """With `archived`, the copy ends there and relies on the archive for the rest."""
        data = self.padding + bytes(self.log[:archived])
        for start in range(0, len(data), 64):
            out.write(data[start : start + 64])
        return BaseInfo(self.end, {}, archived)

    def write(self, *counts, saves_head=True):
        for count in counts:
            self.log += [self.epoch] * count
            self.archiver.step(self.end)
            if saves_head:
                self.archiver.save_head()

    def wall_s(self):
        return START_S + len(self.log)

    def upload(self, scratch=None, format=2, **options):  # noqa: A002 - the manifest's name for it.
        upload = Upload(id=new_base_id(self.wall_s()), node="a", scratch=scratch, **options)
        if format == SHARING_FORMAT:
            return upload_base(self.archive, self, upload, self)
        # Earlier releases have cut the stream into parts.
        info = self.write_base(
            out := io.BytesIO(), scratch, upload.archived if format > 1 else None
        )
        parts = list(map(bytes, batched(out.getvalue(), 64, strict=False)))
        names = [part_name(upload.id, number, format) for number in range(len(parts))]
        return Base(
            id=upload.id,
            node="a",
            info=info,
            time_s=self.wall_s(),
            parts=len(parts),
            size_bytes=out.tell(),
            format=format,
            stored_bytes=sum(map(self.archive.write_small, names, zip(parts), strict=True)),
        )

    def backup(self, **options):
        self.archive.save(base := self.upload(**options))
        return base


class Engine:
    def unpack(self, info, base, output):
        base.copy(output, 0, base.size_bytes)

    def can_continue(self, output):
        return True

    def replay(self, info, chunks, target, output, report):
        log = output.read_bytes()
        count = len(log.lstrip(b"\0"))
        for chunk in chunks:
            log += chunk.data.read()[max(0, count - chunk.after.sequence) :]
            count = max(count, chunk.last.sequence)
        output.write_bytes(log.lstrip(b"\0")[: target.sequence])
        count = output.stat().st_size
        return LogPoint(Position(log[-1], count), START_S + count)

    def commits(self, chunks):
        for chunk in chunks:
            for number, epoch in enumerate(chunk.data.read(), chunk.after.sequence + 1):
                yield LogPoint(Position(epoch, number), START_S + number)

    def check(self, output, report):
        return Checked("fine")


def restored(archive, sequence=None, *, catalog=None, base=None):
    plan = plan_restore(catalog or archive.catalog(), Target(sequence), base)
    log = list(b"".join(archive.read(plan.base.part_names[0])))
    for chunk in read_chunks(archive, plan.logs, len(log), ignore):
        log += chunk.data.read()[len(log) - chunk.after.sequence :]
    return log[:sequence]


class Files:
    """A source whose base backup is `data`, at the position that `primary` has reached."""

    can_pause = True

    def __init__(self, primary, data):
        self.primary, self.data = primary, bytes(data)

    def write_base(self, out, scratch, archived):
        for start in range(0, len(self.data), 70_001):
            out.write(self.data[start : start + 70_001])
        return BaseInfo(self.primary.end)


def upload_shared(archive, primary, data, base_id=None, *, node="a", full_every_s=1e9):
    parent = choose_parent(archive.catalog(), node, primary.wall_s(), full_every_s)
    base_id = base_id or new_base_id(primary.wall_s())
    upload = Upload(id=base_id, node=node, scratch=None, parent=parent)
    return upload_base(archive, Files(primary, data), upload, primary)


def contents(archive, base):
    return b"".join(piece for part in parts(archive, base, 0, 0, ignore) for piece in part)
