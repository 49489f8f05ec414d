"""The mount points that this process sees.

Only portable mode without /proc asks psutil, because on Linux psutil prefers /etc/mtab, which may be outdated.
"""

import os
import re
from pathlib import Path
from typing import Final

from zcluster.host.guest.unfaked import read_bytes
from zcluster.host.platform import PORTABLE

TABLE: Final = Path("/proc/self/mounts")


def read() -> list[str]:
    """Return the absolute paths of all mount points, also those of bind mounts.

    Raises:
        OSError: The table cannot be read, or is empty.
    """
    try:
        escaped = re.findall(rb"(?m)^[^ \n]* (/[^ ]*)", read_bytes(TABLE))
        names = [os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), one)) for one in escaped]
    except FileNotFoundError:
        if not PORTABLE:
            raise
        import psutil

        names = [mount.mountpoint for mount in psutil.disk_partitions(all=True)]
    if not names:
        raise OSError("it is empty")
    return names
