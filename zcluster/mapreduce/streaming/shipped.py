"""The files and archives that a job places in its scripts' working directory (--file, --archive)."""

import os
import shutil
import stat
import tarfile
import zipfile
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.errors import InvalidInput
from zcluster.mapreduce.compression import compression_of, decompress
from zcluster.mapreduce.files import reporting
from zcluster.mapreduce.input_files import CHUNK_BYTES, SAMPLE_BYTES, local_path

COPY_BYTES_MAX: Final = 16 << 20
"""Larger files are linked. Scripts are copied, to make them executable and to let Python import their neighbours."""


class Shipped(NamedTuple):
    source: Path
    is_archive: bool


def choose_shipped(files: Iterable[str], archives: Iterable[str]) -> dict[str, Shipped]:
    """Return the sources by their names in the working directory. Each argument is PATH[#NAME][,PATH[#NAME]...].

    Raises:
        InvalidInput: A source is unreadable, a NAME is not a plain file name, or two sources have the same name.
    """
    chosen: dict[str, Shipped] = {}
    for arguments, is_archive in ((files, False), (archives, True)):
        for entry in (each for text in arguments for each in ([text] if os.path.exists(text) else text.split(","))):
            location, _, name = (entry, "", "") if os.path.exists(entry) else entry.partition("#")
            source = Path(os.path.abspath(os.path.expanduser(local_path(location))))
            name = name or source.name
            if not location or not (source.is_file() or source.is_dir()) or not os.access(source, os.R_OK):
                raise InvalidInput(f"cannot give {location!r} to the scripts: there is no such readable file")
            if "/" in name or name in ("", ".", ".."):
                raise InvalidInput(f"in {entry}, a plain file name must follow the #")
            if chosen.setdefault(name, Shipped(source, is_archive)) != (source, is_archive):
                raise InvalidInput(f"{chosen[name].source} and {source} are both named {name}; rename one: PATH#NAME")
    return chosen


def shipped_name(program: str, shipped: dict[str, Shipped], directory: Path) -> str:
    """Return the name in the working directory of a program that is given by the path of a shipped file.

    Any other program keeps its name. Source: Hadoop's StreamJob.unqualifyIfLocalPath.
    """
    if "/" not in program or (not os.path.isabs(program) and (directory / program).exists()):
        return program
    real_path = os.path.realpath(program)
    names = (name for name, each in shipped.items() if os.path.realpath(each.source) == real_path)
    return next(names, program)


def stage(shipped: dict[str, Shipped], directory: Path) -> None:
    """Create a directory with these files and the unpacked archives.

    Raises:
        InvalidInput: An archive cannot be unpacked.
        StorageError: The directory or a file in it cannot be created.
    """
    with reporting("create", directory):
        directory.mkdir()
        for name, (source, is_archive) in shipped.items():
            target = directory / name
            if is_archive:
                _unpack(source, target)
            elif source.is_dir() or source.stat().st_size > COPY_BYTES_MAX:
                target.symlink_to(source)
            else:
                shutil.copyfile(source, target)
                target.chmod(stat.S_IRWXU)


def _unpack(archive: Path, directory: Path) -> None:
    directory.mkdir()
    try:
        with archive.open("rb") as file:  # `tarfile` stops before the checksum of a compressed archive
            if compression := compression_of(os.pread(file.fileno(), SAMPLE_BYTES, 0)):
                for _ in decompress(file, str(archive), compression, CHUNK_BYTES):
                    pass
        if tarfile.is_tarfile(archive):
            with tarfile.open(archive) as tar:
                tar.extractall(directory, filter="tar")
        else:
            with zipfile.ZipFile(archive) as zip_file:
                for member in zip_file.infolist():
                    os.chmod(zip_file.extract(member, directory), stat.S_IRWXU)
    except (tarfile.TarError, zipfile.BadZipFile, zlib.error, EOFError, IsADirectoryError, RuntimeError) as error:
        raise InvalidInput(f"cannot unpack {archive} as a tar, zip or jar archive: {error}") from None
