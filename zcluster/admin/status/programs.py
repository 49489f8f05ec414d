"""Name the programs that use the router, and the order in which it serves them, for `top` and the dashboard."""

import os
import re
from pathlib import Path

from zcluster.admin.status.replies import BalancingPolicy
from zcluster.base.text.escaping import escape
from zcluster.config import FALLBACK_BALANCE
from zcluster.host import platform
from zcluster.host.release.starting import without_snapshot


def policy_text(balance: str, policy: BalancingPolicy | None, queue_order: str) -> str:
    if policy is not None and not policy.active:
        balance = f"{FALLBACK_BALANCE}, in place of {balance}"
    order = "programs take turns" if queue_order == "turns" else "tasks start in order of arrival"
    return f"{balance} · {order}"


def program_name(pid: int | None) -> str:
    """Return a display name such as `report.py (4711)`."""
    return f"{escape(_script_name(pid))} ({pid})".lstrip() if pid else "(ended)"


def _script_name(pid: int) -> str:
    """Return the file or module that a Python process runs, or "" if it has ended or is not Python.

    Of the other arguments nothing is shown: a secret may be among them.
    """
    arguments = [os.fsencode(argument).decode(errors="replace") for argument in platform.command_line(pid)]
    words = iter(without_snapshot(arguments)[1:])
    for word in words:
        if word == "-":
            return "python -"
        if word and not word.startswith("-"):
            return Path(word).name
        if option := re.fullmatch(r"-[A-Za-z]*?([cmWX])(.*)", word, re.DOTALL):  # those that take a value
            value = option[2] or next(words, "")
            if option[1] == "c":
                return "python -c"
            if option[1] == "m":
                return f"python -m {value}"
    return ""
