"""The processes that a supervisor starts with `python -m`: their names in `ps`, and their answer to wrong arguments.

Not here: what the processes do; how they are started (`supervisor`).
"""

import sys
from collections.abc import Sequence

from zcluster.config import load_spec
from zcluster.errors import Error
from zcluster.host import platform


def check_arguments(arguments: Sequence[str], usage: str) -> None:
    """Check that the cluster and the node in a process's arguments exist, before anything is touched.

    Args:
        usage: the module and the words that it takes: CLUSTER_DIRECTORY, NODE, others; in brackets what may be missing.

    Raises:
        SystemExit: The check has failed. The code is 2, and one line is printed on standard error.
    """
    module, *words = usage.split()
    if len(arguments) < sum(not word.startswith("[") for word in words):
        _refuse(f"usage: python -m {usage}\nthis is an internal process of zcluster; use: zcluster up")
    try:
        spec = load_spec(arguments[0])
        if "NODE" in words:
            spec.replica_id(arguments[words.index("NODE")])
    except Error as error:
        _refuse(f"{module}: {error}")


def show_name(name: str) -> None:
    """Let `top` and `ps -o comm` show this process as `zc-NAME`.

    The prefix is not "zcluster": new threads inherit the name, and `fork_safety` trusts threads that begin so.
    """
    platform.set_process_name(f"zc-{name}")


def _refuse(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    raise SystemExit(2)
