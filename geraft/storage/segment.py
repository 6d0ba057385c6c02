"""A segment, one file of a FileStorage: a header, followed by one record, called a step, for each write.

    header   magic, format version, sequence number of the segment, id of the log, checksum; padded to 64 bytes
    step     head (36 bytes), the encoded Step, the encoded batches, one byte END; padded to a multiple of 8 bytes
    ...
    zeros    space for the next steps, so that a sync need not allocate any

Once a step is synced, its padding gets the seal, which proves that the step was complete. Without a seal, a damaged
last step can look like a torn one. The seal itself is not synced, and a missing seal proves nothing. Up to 7 bytes are
added to the batches so that the padding has the size of the seal; a step with less padding has no seal.

Apart from the padding, synced bytes never change.

The head is the step's own header. It contains its offset and the checksum of the previous head, and its checksum is
seeded with the checksum of the file header. So a step is valid only in its place: neither a step of another file nor a
leftover of an earlier write is accepted.

Checksums are CRC-32 (IEEE 802.3). They detect any change within 32 consecutive bits, and any two changed bits within
512 MiB; one in 4 billion other changes goes undetected.
"""

from __future__ import annotations

import contextlib
import os
import re
import struct
from typing import Final, NamedTuple
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.common.platform import sync_content, sync_file
from geraft.core.entries import Pieces
from geraft.errors import StorageCorrupt, StorageError, StorageFailed, StorageForeign
from geraft.files import new_file, open_file, write_all
from geraft.pb import file_store_pb2 as store_pb
from geraft.storage.disk import RESTORE_ADVICE
from geraft.storage.formats import check_format

FORMAT_VERSION: Final = 2
"""Format version of new segments. Format 1 has the same layout. The number was raised because releases that write
format 1 would misread the entries of later releases."""
OLDEST_FORMAT: Final = 1
MAGIC: Final = b"geraftlg"
HEADER: Final = struct.Struct("<8sIIQ16s")
"""Layout of the file header: magic, format version, a zero, sequence number, id of the log. A checksum of these
fields follows."""
HEADER_BYTES: Final = 64

STEP_MAGIC: Final = b"step"
HEAD: Final = struct.Struct("<4sIQQII")
"""Layout of the header of a write record (step): magic, size of the encoded Step, size of the batches, offset,
checksum of the previous record's header, checksum of the encoded Step."""
HEAD_BYTES: Final = HEAD.size + 4
END: Final = b"\xed"
ALIGNMENT: Final = 8
SEAL_BYTES: Final = ALIGNMENT - len(END)
SEAL_PREFIX_BYTES: Final = 4

SECTOR_BYTES: Final = 512
"""Unit in which a disk writes. A power failure during a write may leave only the first part of a sector."""
AHEAD_BYTES: Final = 256 * 1024
"""Number of zero bytes that are preallocated when a write exceeds the allocated space. They are synced together with
that write."""
CHUNK_BYTES: Final = 64 * 1024
STEP_BYTES_MAX: Final = 2**32 - 1

FILE_NAME: Final = re.compile(r"(\d{8,18})\.log")


def file_name(sequence: int) -> str:
    return f"{sequence:08}.log"


class Head(NamedTuple):
    """The header of one write record (step) in a segment file, and the offset of the record.

    checksum: the checksum of this header itself.
    """

    offset: int
    step_bytes: int
    batches_bytes: int
    previous: int
    step_checksum: int
    checksum: int

    @property
    def batches_offset(self) -> int:
        return self.offset + HEAD_BYTES + self.step_bytes

    @property
    def last_byte(self) -> int:
        return self.offset + HEAD_BYTES + self.step_bytes + self.batches_bytes

    @property
    def end(self) -> int:
        """File offset at which the next write record (step) begins."""
        return -(-(self.last_byte + 1) // ALIGNMENT) * ALIGNMENT


class Segment:
    """An open segment file. It is closed only when the last reference is dropped, so that readers can finish."""

    def __init__(self, path: str, sequence: int, log_id: bytes, descriptor: int, version: int) -> None:
        self.path: Final = path
        self.sequence: Final = sequence
        self.log_id: Final = log_id
        self.descriptor: Final = descriptor
        self.version: Final = version
        self.header: Final = HEADER.pack(MAGIC, version, 0, sequence, log_id)
        self.seed: Final = crc32(self.header)
        self._written = 0  # end of the steps
        self._room = 0  # end of the zeros behind them

    def __del__(self) -> None:
        os.close(self.descriptor)

    # Writing ---------------------------------------------------------------------------------------------------------

    def pack(
        self, step: store_pb.Step, batches: list[bytes | Pieces], offset: int, previous: int
    ) -> tuple[Head, list[bytes]]:
        """Encode a write record (step) for the given file offset. Return its header, and its bytes as a list of
        buffers.

        batches: the encoded batches of the step, in order.
        previous: the checksum of the previous step's header.
        """
        encoded = step.SerializeToString()
        batches_bytes = sum(map(len, batches))
        if batches_bytes + len(encoded) > STEP_BYTES_MAX:
            raise StorageFailed(f"{self.path}: one write may take 4 GB at most", path=self.path)
        filler_bytes = -(offset + HEAD_BYTES + len(encoded) + batches_bytes) % ALIGNMENT
        batches_bytes += filler_bytes
        step_checksum = crc32(encoded)
        packed = HEAD.pack(STEP_MAGIC, len(encoded), batches_bytes, offset, previous, step_checksum)
        checksum = crc32(packed, self.seed)
        head = Head(offset, len(encoded), batches_bytes, previous, step_checksum, checksum)
        first = packed + checksum.to_bytes(4, "little") + encoded
        buffers: list[bytes] = [first]
        for batch in batches:
            if isinstance(batch, Pieces):
                buffers += batch.buffers
            else:
                buffers.append(batch)
        return head, [*buffers, END * (filler_bytes + 1) + bytes(SEAL_BYTES)]

    def write(self, pieces: list[bytes], offset: int, room_end: int) -> None:
        """Write the buffers consecutively, starting at offset. Raises OSError.

        room_end: the file offset up to which space may be preallocated for later writes, if the allocated space runs
        out.
        """
        end = offset + sum(map(len, pieces))
        write_all(self.descriptor, pieces, offset)
        self._written = end
        if end > self._room:
            self._make_room(end, min(AHEAD_BYTES, room_end - end))

    def sync(self) -> None:
        sync_content(self.descriptor)

    def seal(self, head: Head) -> None:
        """Mark a write record (step) as complete. Call it only after the record has been synced.

        Errors are ignored, because the record is durable and valid without its seal.
        """
        position = head.last_byte + len(END)
        if -position % ALIGNMENT == SEAL_BYTES:  # the padding has the size of the seal
            try:
                os.pwrite(self.descriptor, self.seal_at(position), position)
            except OSError:
                pass

    def seal_at(self, position: int) -> bytes:
        """Return the seal that is valid at this position of the file.

        Its prefix depends on the random id of the log, so the sender of a command can't imitate it, and changes every
        128 MiB. The rest is the position within these 128 MiB. So a copy of a seal within a command is never valid.
        """
        region, place = divmod(position // ALIGNMENT, 2**24)
        return ((self.seed ^ region) | place << 8 * SEAL_PREFIX_BYTES).to_bytes(SEAL_BYTES, "little")

    def _make_room(self, end: int, room_bytes: int) -> None:
        """Preallocate space by writing zeros after offset `end`. A sync that need not allocate space is twice as
        fast.

        Errors are ignored here, because the next write will raise them.
        """
        self._room = end
        if room_bytes > 0:
            with contextlib.suppress(OSError):
                self._room += os.pwrite(self.descriptor, bytes(room_bytes), end)

    def give_back_room(self) -> None:
        """Release the preallocated space at the end of a segment that gets no more writes.

        Errors are ignored, because they only waste space.
        """
        with contextlib.suppress(OSError):
            os.ftruncate(self.descriptor, self._written)

    def cut_off(self, end: int) -> None:
        """Drop everything from `end` on, durably."""
        os.ftruncate(self.descriptor, end)
        self._room = end
        sync_file(self.descriptor)

    # Reading ---------------------------------------------------------------------------------------------------------

    def damaged(self, offset: int, what: str) -> StorageCorrupt:
        return StorageCorrupt(f"{self.path} is damaged at byte {offset}: {what}. {RESTORE_ADVICE}", path=self.path)


class Window:
    """A buffered reader that reads a segment file in large chunks. It must not be shared between threads."""

    def __init__(self, segment: Segment) -> None:
        self.segment = segment
        self._start = 0
        self._chunk = b""

    def read(self, offset: int, size: int) -> bytes:
        """Return the bytes [offset, offset + size), fewer at the end of the file. Raises OSError."""
        start = offset - self._start
        if not 0 <= start <= start + size <= len(self._chunk):
            self._chunk = self._pread(max(size, CHUNK_BYTES), offset)
            self._start, start = offset, 0
        return self._chunk[start : start + size]

    def _pread(self, size: int, offset: int) -> bytes:
        pieces = []
        while size > 0:
            piece = os.pread(self.segment.descriptor, size, offset)
            if not piece:
                break
            pieces.append(piece)
            size -= len(piece)
            offset += len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def head_at(self, offset: int) -> Head | None:
        """Return the header of the write record (step) at offset; None if there is none, or it is damaged."""
        packed = self.read(offset, HEAD_BYTES)
        if len(packed) < HEAD_BYTES:
            return None
        magic, step_bytes, batches_bytes, position, previous, step_checksum = HEAD.unpack_from(packed)
        checksum = int.from_bytes(packed[HEAD.size :], "little")
        if magic != STEP_MAGIC or position != offset or crc32(packed[: HEAD.size], self.segment.seed) != checksum:
            return None
        return Head(offset, step_bytes, batches_bytes, previous, step_checksum, checksum)

    def step_of(self, head: Head) -> store_pb.Step | None:
        """Return the decoded write record (step) that follows this header; None if it is damaged."""
        encoded = self.read(head.offset + HEAD_BYTES, head.step_bytes)
        if len(encoded) < head.step_bytes or crc32(encoded) != head.step_checksum:
            return None
        try:
            return store_pb.Step.FromString(encoded)
        except DecodeError:
            return None

    def damaged_batch(self, head: Head, step: store_pb.Step) -> int | None:
        """Check the batches and the END byte of a write record (step).

        Returns the offset of the first damaged part; None if all are intact.
        """
        offset = head.batches_offset
        for batch in step.batches:
            checksum, left, position = 0, batch.size_bytes, offset
            while left > 0:
                piece = self.read(position, min(left, 1024 * 1024))
                if not piece:
                    return offset
                checksum = crc32(piece, checksum)
                left -= len(piece)
                position += len(piece)
            if checksum != batch.checksum:
                return offset
            offset += batch.size_bytes
        return None if self.read(head.last_byte, 1) == END else head.last_byte

    def used_after(self, offset: int) -> int:
        """Return the number of bytes from offset on, without the zeros at the end of the file."""
        used, position = 0, offset
        while piece := self.read(position, 1024 * 1024):
            position += len(piece)
            stripped = piece.rstrip(b"\0")
            if stripped:
                used = position - len(piece) + len(stripped) - offset
        return used

    def step_follows(self, offset: int) -> bool:
        """Whether the header of another write record (step) occurs anywhere after offset.

        If so, the step at offset was complete and synced before the later step was written.
        """
        position = offset
        while len(piece := self.read(position, 1024 * 1024)) >= HEAD_BYTES:
            at = piece.find(STEP_MAGIC)
            while at >= 0:
                if (position + at) % ALIGNMENT == 0 and position + at > offset and self._is_head(piece, at, position):
                    return True
                at = piece.find(STEP_MAGIC, at + 1)
            position += len(piece) - HEAD_BYTES + 1
        return False

    def _is_head(self, piece: bytes, at: int, position: int) -> bool:
        packed = piece[at : at + HEAD_BYTES]
        return (
            len(packed) == HEAD_BYTES
            and int.from_bytes(packed[16:24], "little") == position + at
            and crc32(packed[: HEAD.size], self.segment.seed).to_bytes(4, "little") == packed[HEAD.size :]
        )

    def seal_follows(self, offset: int) -> bool:
        """Whether a seal occurs anywhere after offset.

        If so, the write record (step) at offset was synced, whether the seal is its own or that of a later step.
        """
        position = offset
        while len(piece := self.read(position, 1024 * 1024)) >= SEAL_BYTES:
            prefixes = {self.segment.seal_at(edge)[:SEAL_PREFIX_BYTES] for edge in (position, position + len(piece))}
            for prefix in prefixes:
                at = -1
                while (at := piece.find(prefix, at + 1)) >= 0:
                    if piece.startswith(self.segment.seal_at(position + at), at):
                        return True
            position += len(piece) - SEAL_BYTES + 1
        return False

    def step_may_be_torn(self, offset: int, head: Head | None) -> bool:
        """Whether a crash could have left the invalid write record (step) at offset.

        head: the header of the record, if that is intact. Its zeros are then no sign of a torn write.
        """
        if self.seal_follows(offset):
            return False
        if head is not None:
            if self.read(head.last_byte, head.end - head.last_byte).rstrip(b"\0") not in (b"", END):
                return False  # a damaged seal or END byte
            return self.may_be_torn(offset + HEAD_BYTES, head.last_byte + 1)
        if not any(self.read(offset, HEAD_BYTES)):
            return True  # the head was never written, or a crash has interrupted the removal of a torn record
        return self.may_be_torn(offset, offset + HEAD_BYTES)

    def may_be_torn(self, start: int, end: int) -> bool:
        """Whether a crash during a write of the bytes [start, end) could have left the present contents.

        A sector that was not fully written has only zeros from the first missing byte to its end. A complete one may
        end with zeros as well, so False is certain, while True only means that a torn write is possible.
        """
        for sector in range(start // SECTOR_BYTES * SECTOR_BYTES, end, SECTOR_BYTES):
            sector_end = sector + SECTOR_BYTES
            last_byte = min(sector_end, end) - 1
            if not any(self.read(last_byte, sector_end - last_byte)):
                return True
        return False


# Files ----------------------------------------------------------------------------------------------------------------


def create_segment(directory: str, sequence: int, log_id: bytes, first_step: store_pb.Step) -> tuple[Segment, Head]:
    """Create a segment file with first_step as its first record, atomically and durably.

    Returns the segment and the header of that record. Raises OSError.
    """
    path = os.path.join(directory, file_name(sequence))
    with new_file(path, path + ".new") as descriptor:
        segment = Segment(path, sequence, log_id, descriptor, FORMAT_VERSION)
        header = (segment.header + segment.seed.to_bytes(4, "little")).ljust(HEADER_BYTES, b"\0")
        head, pieces = segment.pack(first_step, [], HEADER_BYTES, segment.seed)
        segment.write([header, *pieces], 0, 0)
    return segment, head


def open_segment(directory: str, sequence: int, *, writable: bool = False) -> Segment:
    """Open the segment of that number. Raises StorageError for an invalid header, and OSError."""
    path = os.path.join(directory, file_name(sequence))
    descriptor = open_file(path, os.O_RDWR if writable else os.O_RDONLY)
    try:
        log_id, version = _checked_header(path, os.pread(descriptor, HEADER_BYTES, 0), sequence)
    except BaseException:
        os.close(descriptor)
        raise
    return Segment(path, sequence, log_id, descriptor, version)


def _checked_header(path: str, header: bytes, sequence: int) -> tuple[bytes, int]:
    """Return log id and format version. Raises StorageError if the header is invalid or the format not supported."""

    def refused(kind: type[StorageError], what: str, advice: str = RESTORE_ADVICE) -> StorageError:
        return kind(f"{path} {what}. {advice}", path=path)

    if len(header) < HEADER_BYTES:
        raise refused(StorageCorrupt, f"has {len(header)} bytes, but the header of a log file alone has {HEADER_BYTES}")
    magic, version, _, found_sequence, log_id = HEADER.unpack_from(header)
    right = crc32(header[: HEADER.size]).to_bytes(4, "little") == header[HEADER.size : HEADER.size + 4]
    if not right and magic != MAGIC and not os.path.exists(os.path.join(os.path.dirname(path), LOCK_NAME)):
        raise refused(StorageForeign, "is not a segment of a geraft log", "Name another directory")
    if not right or magic != MAGIC:
        raise refused(StorageCorrupt, "is damaged: the checksum of its header is wrong")
    check_format(path, version, FORMAT_VERSION, OLDEST_FORMAT)
    if found_sequence != sequence:
        raise refused(
            StorageCorrupt, f"has a wrong name: its header says that it is segment {found_sequence} of the log"
        )
    return bytes(log_id), int(version)


LOCK_NAME: Final = "lock"
