"""The table of settings and the typed keywords of `LocalCluster`, from the fields of `config.Settings`."""

from __future__ import annotations

import inspect
import re

from tables.markdown import names, table
from zcluster import LocalCluster
from zcluster.config import PATH_SETTINGS, RULES, Rules, Settings, setting_description

PROCESSES = {"replica": "replicas", "worker": "workers", "jobs": "job runners"}
"""The manual's words for the kinds of processes, where they differ."""
SUPERSCRIPTS = str.maketrans("0123456789", "⁰¹²³⁴⁵⁶⁷⁸⁹")
DEFAULT_IN_HELP = re.compile(r" \(default( [^)]+|: none)?\)")


def bound(number: int) -> str:
    if number >= 1 << 30 and number.bit_count() == 1:
        return "2" + str(number.bit_length() - 1).translate(SUPERSCRIPTS)
    return f"{number:,}"


def change(rules: Rules) -> str:
    """Return how a running cluster changes a setting. The page explains these words below the table."""
    if rules.restarts:
        return ", ".join(PROCESSES.get(kind, kind) for kind in rules.restarts)
    if rules.scales:
        return "scaling"
    if rules.while_stopped:
        return "stopped"
    if rules.never:
        return "never"
    return "upward" if rules.only_raised else "live"


def values(setting: str) -> str:
    """Return a setting's default, and its bounds or other choices in parentheses."""
    rules, default = RULES[setting], getattr(Settings(), setting)
    if rules.bounds:
        return f"{default:,} ({'–'.join(map(bound, rules.bounds))})"
    others = names(choice for choice in rules.choices if choice != default)
    shown = f"`{default}`" if default else "empty"
    return f"{shown} ({others})" if others else shown


def meaning(setting: str) -> str:
    """Return a setting's description without the default, which has its own column."""
    return DEFAULT_IN_HELP.sub("", setting_description(setting)).replace("\n", " ")


def setting_table() -> str:
    rows = [(f"`{name}`", values(name), change(rules), meaning(name)) for name, rules in RULES.items()]
    return table(("setting", "default (alternatives)", "change", "meaning"), rows)


def typed_keywords() -> str:
    """Return the fields of `OtherSettings`. Type checkers read only source, so they cannot be derived at run time."""
    named = inspect.signature(LocalCluster).parameters
    types = {name: type(getattr(Settings(), name)).__name__ for name in RULES if name not in named}
    types |= dict.fromkeys(PATH_SETTINGS, "str | os.PathLike[str]")
    return "\n".join(f"    {name}: {kind}" for name, kind in types.items())


TABLES = {
    ("docs/reference/settings.md", "settings"): setting_table,
    ("zcluster/admin/local.py", "keywords"): typed_keywords,
}
