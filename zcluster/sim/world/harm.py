"""Lasting damage to a replica's files. Each function does one kind, and returns whether it found a target.

Every kind leaves evidence that a correct replica can find. Whether the cluster can survive it is decided by the caller.
"""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from zcluster.sim.world.disk import SimulatedDisk
from zcluster.storage.record import WATERMARK, LogFrame, decode_watermark, find_frames
from zcluster.storage.wal import SEGMENT_HEADER_BYTES, parse_segment_name

Harm = Callable[[SimulatedDisk, bytes, Random], bool]
"""Takes the disk, the cluster's digest and a generator."""


def proven_frames(disk: SimulatedDisk, digest: bytes) -> list[tuple[str, LogFrame]]:
    """Return the frames that the sync watermark vouches for, oldest first, each with its segment's path."""
    proofs = disk.paths(f"/{WATERMARK}")
    mark = decode_watermark(Path(proofs[0]), bytes(disk.current[proofs[0]].current), digest) if proofs else None
    if mark is None:
        return []
    found: list[tuple[str, LogFrame]] = []
    for path in disk.paths(".wal"):
        segment_id = parse_segment_name(path.rsplit("/", 1)[1]) or 0
        frames = find_frames(bytes(disk.current[path].current), SEGMENT_HEADER_BYTES, digest, segment_id)
        found += [(path, frame) for frame in frames if (segment_id, frame.end) <= (mark.segment_id, mark.end)]
    return found


def harm_log(disk: SimulatedDisk, digest: bytes, draw: Random) -> bool:
    """Flip a bit in a frame or a segment's header, cut a segment short, or remove it. Often hit the newest end."""
    frames = proven_frames(disk, digest)
    if not frames:
        return False
    path, frame = draw.choice(frames[-draw.choice((1, 4, len(frames), len(frames))) :])
    kind = draw.choice(("frame", "frame", "frame", "header", "cut", "lose", "lose"))
    if kind == "frame":
        disk.flip(path, draw.randrange(frame.offset, frame.end), draw.randrange(8))
    elif kind == "header":
        disk.flip(path, draw.randrange(SEGMENT_HEADER_BYTES), draw.randrange(8))
    elif kind == "cut":
        disk.cut(path, draw.choice((0, frame.offset, frame.offset, frame.end - 1)))
    else:
        disk.lose(path)
    return True


def flip_recent_frame(disk: SimulatedDisk, digest: bytes, draw: Random) -> bool:
    """Flip a bit in one of the last frames. A process that has the file open can go on."""
    frames = proven_frames(disk, digest)
    if frames:
        path, frame = draw.choice(frames[-3:])
        disk.flip(path, frame.end - 1, 0)
        disk.flush(f"/{WATERMARK}")
    return bool(frames)


def harm_newest_checkpoint(disk: SimulatedDisk, digest: bytes, draw: Random) -> bool:
    return harm_files(disk, disk.paths(".ckpt")[-1:], draw)


def harm_all_checkpoints(disk: SimulatedDisk, digest: bytes, draw: Random) -> bool:
    return harm_files(disk, disk.paths(".ckpt"), draw)


def harm_files(disk: SimulatedDisk, paths: list[str], draw: Random) -> bool:
    """Flip a bit in each file, cut it short, or remove it."""
    for path in paths:
        size = len(disk.current[path].current)
        kind = draw.choice(("flip", "flip", "cut", "lose")) if size else "lose"
        if kind == "flip":
            disk.flip(path, draw.randrange(size), draw.randrange(8))
        elif kind == "cut":
            disk.cut(path, draw.randrange(size))
        else:
            disk.lose(path)
    return bool(paths)


HARMS: Final[tuple[Harm, ...]] = (harm_log, harm_log, harm_log, harm_newest_checkpoint, harm_all_checkpoints)
"""The kinds, each as often as it is to be drawn."""
