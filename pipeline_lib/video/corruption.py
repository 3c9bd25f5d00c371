"""Container-level corruption checks for cases that decoding alone does not detect."""

import re
import struct
from collections.abc import Callable
from pathlib import Path


def read_head(path: Path) -> bytes:
    """Read the leading bytes of a file, which identify its container."""
    with open(path, "rb") as file:
        return file.read(1 << 16)


def is_mp4(head: bytes) -> bool:
    """Return whether the leading bytes are those of an MP4 or QuickTime file."""
    return head[4:8] in (b"ftyp", b"moov", b"mdat", b"free", b"wide", b"skip")


def is_avi(head: bytes) -> bool:
    """Return whether the leading bytes are those of an AVI file."""
    return head[:4] == b"RIFF" and head[8:12] == b"AVI "


_TOP_LEVEL = frozenset(b"ftyp styp moov moof mdat mfra free skip wide udta meta uuid sidx".split())


def mp4_boxes(path: Path) -> tuple[set[bytes], bool]:
    """Return the types of an MP4's top-level boxes and whether the last box is truncated.

    Trailers appended by some cameras (Insta360, GPS dashcams, Samsung) are not boxes and do not count as truncation.
    """
    size = path.stat().st_size
    types: set[bytes] = set()
    box_type = b""
    position = 0

    with open(path, "rb") as file:
        while position + 8 <= size:
            file.seek(position)
            length, box_type = struct.unpack(">I4s", file.read(8))
            if length == 1:
                large = file.read(8)
                if len(large) < 8:
                    return types | {box_type}, True
                length = struct.unpack(">Q", large)[0]
            elif length == 0:
                length = size - position
            if length < 8:
                break

            types.add(box_type)
            position += length
    return types, position > size and box_type in _TOP_LEVEL


def avi_repeats(path: Path, stream: int) -> int:
    """Count the empty video chunks of the stream with index ``stream`` in an AVI file, which may be malformed.

    Capture programs, XviD and ffmpeg write an empty chunk for a repeated frame. The header counts it, but decoders
    output no frame for it (OpenDML AVI file format extensions, section 3: "drop frames").
    """
    stream_id = f"{stream:02d}".encode()
    num_empty = 0
    with open(path, "rb") as file:
        # Descend into chunk lists and skip everything else. Files over 1 GB have several RIFF parts.
        while True:
            head = file.read(8)
            if len(head) < 8:
                break

            chunk_id, length = struct.unpack("<4sI", head)
            if chunk_id in (b"RIFF", b"LIST"):
                list_type = file.read(4)
                if list_type in (b"AVI ", b"AVIX", b"movi", b"rec "):
                    continue
                length -= 4
            elif chunk_id[:2] == stream_id and chunk_id[2:] in (b"dc", b"db") and length == 0:
                num_empty += 1

            if length < 0 or not chunk_id.isascii():
                break
            file.seek(length + length % 2, 1)
    return num_empty


def asf_size(head: bytes) -> int:
    """Return the size in bytes declared in an ASF (WMV) header, or 0 if there is none.

    libavformat reports the duration only for complete files. The size is in the File Properties Object, after the
    object ID, object size and file ID (Advanced Systems Format spec, section 3.2).
    """
    properties = bytes.fromhex("a1dcab8c47a9cf118ee400c00c205365")
    offset = head.find(properties)
    if not head.startswith(bytes.fromhex("3026b2758e66cf11")) or offset < 0 or len(head) < offset + 48:
        return 0
    return int.from_bytes(head[offset + 40 : offset + 48], "little")


def _program_ends(tail: bytes) -> bool:
    """Return whether the last packet of an MPEG program stream is complete, according to its length field."""
    headers = list(re.finditer(rb"\0\0\x01[\xbb-\xff](..)", tail, re.DOTALL))
    return not headers or headers[-1].end() + int.from_bytes(headers[-1][1], "big") <= len(tail)


def _ogg_ends(tail: bytes) -> bool:
    """Return whether the last Ogg page is complete and marks the end of a stream (RFC 3533, section 6)."""
    page = tail[max(tail.rfind(b"OggS"), 0) :]
    return len(page) > 27 and bool(page[5] & 4) and 27 + page[26] + sum(page[27 : 27 + page[26]]) <= len(page)


# End-of-file checks for containers that declare neither a duration nor a frame count, by libavformat demuxer name.
_ENDS: dict[str, Callable[[bytes], bool]] = {
    "gif": lambda tail: b"\0;" in tail[-64:],  # block terminator and trailer; some encoders append more bytes
    "mjpeg": lambda tail: b"\xff\xd9" in tail[-64:],
    "mpeg": _program_ends,
    # 188-byte packets start with the sync byte "G". Cameras prepend a timestamp, and broadcasters append a checksum.
    "mpegts": lambda tail: any(tail[-a::-b].startswith(b"GGG") for a, b in ((188, 188), (188, 192), (204, 204))),
    "ogg": _ogg_ends,
}
_FRAMES_ALONE = ("dv", "yuv4mpegpipe")
TAIL_BYTES = 1 << 17
"""This many last bytes of a file include the start of the largest possible packet (65,541 bytes)."""


def lacks_end(container: str, tail: bytes) -> bool:
    """Return whether the last ``TAIL_BYTES`` of a file or a pipe stop mid-packet, or lack the format's end marker."""
    return container in _ENDS and not _ENDS[container](tail)


def ends_early(path: Path, container: str, last_frame_end: int) -> bool:
    """Return whether a file without a declared length ends mid-packet or lacks its end marker.

    Args:
        path: The video file.
        container: The name of libavformat's demuxer.
        last_frame_end: The byte offset after the last frame that the demuxer read.
    """
    size = path.stat().st_size
    if container in _FRAMES_ALONE:
        return last_frame_end != size
    if container not in _ENDS:
        return False
    with open(path, "rb") as file:
        file.seek(max(size - TAIL_BYTES, 0))
        return lacks_end(container, file.read())
