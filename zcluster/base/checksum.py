"""The CRC-32 of logs and checkpoints. `isal` gives the numbers of `zlib` in less than a third of the time."""

try:
    from isal.isal_zlib import crc32
except ImportError:  # it is built for x86-64 and Arm
    from zlib import crc32

__all__ = ["crc32"]
