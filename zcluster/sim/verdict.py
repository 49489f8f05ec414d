"""A released import path of `zcluster.checker.verdict`."""

from zcluster.checker.verdict import Verdict, Window, check_history

__all__ = ["Verdict", "Window", "check_history"]
