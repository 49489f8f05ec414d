"""`python -m zcluster`: the command line."""

import os
import sys

import zcluster


def wrote_version() -> bool:
    """Programs ask for the version often, and it needs nothing else. What goes wrong is left to the command line."""
    if sys.argv[1:] not in (["--version"], ["version"]) or sys.stdout is None:
        return False
    try:
        os.write(sys.stdout.fileno(), f"zcluster {zcluster.__version__}\n".encode())  # nothing stays in a buffer
    except OSError:
        return False
    return True


def protect_standard_modules() -> None:
    """Move the current directory to the end of the path if it has a file such as `queue.py`."""
    directory = sys.path.pop(0)  # first, because the import below needs standard modules too
    try:
        from zcluster.system.user_modules import namesakes_in
    except KeyboardInterrupt:
        sys.exit(130)
    sys.path.insert(len(sys.path) if namesakes_in(directory) else 0, directory)


def main() -> None:
    """The command line. Ctrl-C may come while it is still being read in: that is no error to be shown either."""
    try:
        from zcluster.cli.main import main as run
    except KeyboardInterrupt:
        sys.exit(130)
    run()


if __name__ == "__main__" and not wrote_version():
    if not sys.flags.safe_path and os.path.dirname(zcluster.__path__[0]) != sys.path[0]:
        protect_standard_modules()
    main()
