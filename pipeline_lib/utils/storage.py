"""Read source videos and annotations from object storage (``s3://``, ``gs://``) through the interface of ``Path``.

Credentials come from each provider's standard chain (environment, profile, instance role), never from a URL.
"""

import errno
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, cached_property, lru_cache
from pathlib import Path, PosixPath
from typing import Any, Self, TypeVar

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import check_path_length, require_posix
from pipeline_lib.utils.temporary import shared_folder

T = TypeVar("T")

# `Path` collapses the two slashes of a URL to one.
_SCHEME = re.compile(r"^(s3|gs):/+")
_SECRET = re.compile(r"(s3|gs|https?):/+([^/]*@|.*\?.*(sig\w*|credential|token|key)=)|(s3|gs):/+[^/]*:", re.IGNORECASE)
_RETRY_SECONDS = (1, 2, 4)
_BLOCK_BYTES = 16 << 20


class StorageError(UserError):
    """Object storage is unreachable or denies access. The video is not at fault, so it must not be rejected."""


def is_remote(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is a URL in object storage."""
    return _SCHEME.match(os.fspath(path)) is not None


def as_path(path: str | os.PathLike[str]) -> Path:
    """Convert a local path or a URL to a ``Path``. Use it in place of ``Path(path)`` for what the user provides.

    Raises:
        UserError: If the URL holds credentials or a signature, which would end up in logs and artifacts.
            On Windows, also for any URL, and for a path that is too long.

    Examples:
        >>> str(as_path("s3://bucket/videos") / "walk")
        's3://bucket/videos/walk'
    """
    if _SECRET.match(os.fspath(path)):
        raise UserError(
            "A URL must not contain credentials or a signature. Use s3://bucket/folder or gs://bucket/folder, and set "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE or GOOGLE_APPLICATION_CREDENTIALS."
        )
    if is_remote(path):
        require_posix("Reading from object storage")
        return RemotePath(path)
    check_path_length(path)
    return Path(path)


@cache
def _file_system(bucket_url: str) -> Any:
    """Connect to a bucket."""
    from pyarrow import fs

    if bucket_url.startswith("gs:"):
        # By default it retries for 15 minutes.
        bucket_url += "?retry_limit_seconds=10"
    return fs.FileSystem.from_uri(bucket_url)[0]


class RemotePath(PosixPath):
    """A read-only path in object storage. Functions of ``os`` and the built-in ``open`` do not work on it.

    Like ``os.DirEntry``, an instance asks for its status only once. A missing object raises ``FileNotFoundError``,
    and any other failure is retried and then raises ``StorageError``.
    """

    def __str__(self) -> str:
        return _SCHEME.sub(r"\1://", super().__str__())

    def _request(self, action: Callable[[Any, str], T]) -> T:
        """Call ``action`` with the bucket's file system and ``bucket/key``, and retry if it fails."""
        bucket_url = "//".join(self.parts[:2])
        delays = list(_RETRY_SECONDS)
        while True:
            try:
                return action(_file_system(bucket_url), "/".join(self.parts[1:]))
            except FileNotFoundError:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self)) from None
            except (OSError, ValueError) as error:
                if not delays:
                    raise StorageError(
                        f"{self} cannot be read ({' '.join(str(error).split())}). Check the connection and your "
                        "credentials, then run the same command again to resume."
                    ) from None
                time.sleep(delays.pop(0))

    @cached_property
    def _file_info(self) -> Any:
        return self._request(lambda file_system, key: file_system.get_file_info(key))

    def exists(self, **_: bool) -> bool:
        """Return whether this is an object, or the prefix of one."""
        return self.is_file() or self.is_dir()

    def is_file(self, **_: bool) -> bool:
        """Return whether this is an object."""
        return bool(self._file_info.is_file)

    def is_dir(self, **_: bool) -> bool:
        """Return whether this is a bucket or the prefix of an object."""
        return bool(self._file_info.type.name == "Directory")

    def stat(self, **_: bool) -> os.stat_result:
        """Return the type, the size and the time of the upload, which serves as both mtime and ctime."""
        if not self.exists():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        mode = stat.S_IFREG if self.is_file() else stat.S_IFDIR
        times = dict.fromkeys(("st_mtime_ns", "st_ctime_ns"), self._file_info.mtime_ns or 0)
        return os.stat_result((mode, 0, 0, 1, 0, 0, self._file_info.size or 0, 0, 0, 0), times)

    def iterdir(self) -> Any:
        """Yield the children. The listing includes their status, which saves a request for each."""
        from pyarrow.fs import FileInfo, FileSelector, FileType

        # In Google's storage, pyarrow lists only folders that have a marker object (apache/arrow#35993).
        is_recursive = self.parts[0] == "gs:"
        prefix = "/".join(self.parts[1:])
        infos = {}
        for info in self._request(lambda system, key: system.get_file_info(FileSelector(key, recursive=is_recursive))):
            name, slash, _ = info.path.removeprefix(f"{prefix}/").partition("/")
            infos[name] = FileInfo(name, FileType.Directory) if slash else info
        for name in filter(None, infos):
            child = self / name
            child._file_info = infos[name]
            yield child

    def open(self, mode: str = "r", buffering: int = -1, *arguments: Any, **options: Any) -> Any:
        """Download the object, and open the copy for reading."""
        if mode not in ("r", "rt", "rb"):
            raise UserError(f"{self}: outputs cannot be written to object storage. Choose a local path.")
        with local_copy(self) as copy:
            return copy.open(mode, buffering, *arguments, **options)

    def absolute(self) -> Self:
        """Return the URL unchanged."""
        return self

    def resolve(self, strict: bool = False) -> Self:  # noqa: ARG002
        """Return the URL without ``..``."""
        return type(self)(os.path.normpath(self))


class _TemporaryCopy:
    """A local path whose file is deleted along with this object.

    A ``NamedTemporaryFile`` would stay forever if its process skips Python's cleanup, as ``DataLoader`` workers and
    preempted jobs do. Here, a later download removes what they leave behind.
    """

    def __init__(self, suffix: str) -> None:
        self.path = shared_folder(self) / f"download{suffix}"


@lru_cache(maxsize=2)
def _download(path: RemotePath, _version: tuple[int, int]) -> _TemporaryCopy:
    """Copy one version of an object to a temporary file, which is deleted with the last reference to it.

    The latest copies are kept, because a video is often probed and then decoded, or decoded in several parts.
    """
    # ffmpeg recognizes raw formats only by their suffix.
    copy = _TemporaryCopy(path.suffix)

    def transfer(file_system: Any, key: str) -> None:
        with file_system.open_input_file(key) as source, copy.path.open("wb") as target:
            shutil.copyfileobj(source, target, _BLOCK_BYTES)
            if target.tell() != source.size():
                raise OSError("the download ended early")

    path._request(transfer)
    return copy


@contextmanager
def local_copy(path: str | os.PathLike[str]) -> Iterator[Path]:
    """Yield a local file with the content of ``path``: the path itself, or a temporary download of an object.

    Raises:
        FileNotFoundError: If there is no such object.
        StorageError: If the download still fails after several attempts.
    """
    source = as_path(path)
    if not isinstance(source, RemotePath):
        yield source
        return
    status = source.stat()
    copy = _download(source, (status.st_size, status.st_mtime_ns))
    yield copy.path
