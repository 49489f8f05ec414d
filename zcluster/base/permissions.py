"""Who may use a cluster's files: its owner, and with the setting `group` also the members of that Unix group.

    <cluster>/           2750    members read the description
        keys/            2750
        run/             2770    members add sockets, marks and the recipes of actors
        data/, logs/     0700

Without a group, every directory has mode 0700. With one, the set-group-id bit gives each new file the group, and
`share` gives it the permissions, whatever the umask. So only the command that starts a cluster needs the setting.
"""

import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from zcluster.errors import InvalidInput
from zcluster.host.guest.unfaked import os

PRIVATE: Final = 0o700
GROUP_READS: Final = 0o2750
GROUP_WRITES: Final = 0o2770
_ID_MAX: Final = (1 << 32) - 2


def share(path: str | os.PathLike[str], *, keep_owner: bool = False) -> None:
    """Open a new file, socket or directory to the users of the directory that contains it, and to no others.

    What root creates in another user's directory goes to that user, unless `keep_owner` is set. A failure is ignored:
    it denies access.
    """
    with suppress(OSError):
        parent = os.stat(os.path.dirname(path))
        if parent.st_uid != 0 and os.geteuid() == 0 and not keep_owner:
            os.chown(path, parent.st_uid, parent.st_gid, follow_symlinks=False)
        if parent.st_mode & stat.S_ISGID and parent.st_mode & stat.S_IXGRP:
            mode = parent.st_mode & (GROUP_WRITES if os.path.isdir(path) else 0o660)
            try:
                os.chmod(path, mode, follow_symlinks=False)
            except NotImplementedError:  # an old C library, or a link
                if not os.path.islink(path):
                    os.chmod(path, mode)


def set_access(directory: Path, group: str, mode: int) -> None:
    """Give a directory to a group with this mode, or make it private if `group` is empty.

    Raises:
        OSError: The directory is missing, or its group or mode cannot be changed.
    """
    if not group:
        directory.chmod(PRIVATE)
        return
    number = group_id(group)
    if directory.stat().st_gid != number:
        directory.chmod(PRIVATE)  # the previous group must not get the new mode
        os.chown(directory, -1, number)
    directory.chmod(mode)


def group_id(group: str) -> int:
    """Return the id of a group, given as a name or a number, that this user may give files to.

    Raises:
        InvalidInput: The group does not exist, or this user is not a member of it.
    """
    import grp

    try:
        number = int(group) if group.isascii() and group.isdigit() else grp.getgrnam(group).gr_gid
    except KeyError, ValueError:
        number = -1
    if not 0 <= number <= _ID_MAX:
        raise InvalidInput(f"there is no Unix group {group!r}; give a name or a number that `id` shows")
    if os.geteuid() != 0 and number not in (os.getegid(), *os.getgroups()):
        raise InvalidInput(
            f"a cluster's owner must be a member of its group, and user {user_name(os.geteuid())} is not in {group}. "
            "Add the user to the group, and log in again"
        )
    return number


def closed_parent(path: Path, group: str) -> Path | None:
    """Return the outermost directory above `path` whose mode keeps the members of a group out, if there is one."""
    number = group_id(group)
    for parent in reversed(path.resolve().parents):
        status = parent.stat()
        if not status.st_mode & (stat.S_IXGRP if status.st_gid == number else stat.S_IXOTH):
            return parent
    return None


def owner_of(directory: Path) -> int | None:
    """Return the user who owns a cluster, or the directory if the description cannot be seen; None if neither can."""
    for path in (directory / "cluster.json", directory):
        with suppress(OSError):
            return path.stat().st_uid
    return None


def user_name(user: int) -> str:
    """Return a user's name as `sudo -u` takes it: `#1234` if there is no account."""
    import pwd

    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return f"#{user}"
