"""Which build of Python this is, and whether it was compiled with profile-guided optimization.

As a script, this file prints the description, and exits with 0 on an optimized build. It imports only the standard
library, so that `bin/benchmarks` can ask any interpreter.
"""

from __future__ import annotations

import platform
import sys
import sysconfig

DEBIAN_OPTIMIZED_MACHINES = ("x86_64", "aarch64")


def is_debian_package() -> bool:
    """Return whether Debian or a derived system built this Python. Only their builds have this installation scheme."""
    return "deb_system" in sysconfig.get_scheme_names()


def is_optimized() -> bool:
    """Return whether this Python is known to be optimized.

    conda-forge's and uv's builds record the option of `configure`. Debian's are optimized without that option.
    """
    if sysconfig.get_config_var("Py_DEBUG"):
        return False
    if is_debian_package():
        return platform.machine() in DEBIAN_OPTIMIZED_MACHINES
    options = (sysconfig.get_config_var("CONFIG_ARGS") or "").replace("'", " ").split()
    return "--enable-optimizations" in options or "--enable-optimizations=yes" in options


def maker() -> str | None:
    """Return the name of the project that built this Python, if the build shows it."""
    if is_debian_package():
        return "Debian"
    if "conda-forge" in sys.version:
        return "conda-forge"
    if "-conda-" in (sysconfig.get_config_var("HOST_GNU_TYPE") or ""):
        return "conda"
    if "/.pyenv/versions/" in sys.base_prefix:
        return "pyenv"
    return None


def describe() -> str:
    """Return the version, the maker and the optimization, such as "3.14.8 (conda-forge, optimized)"."""
    facts = [maker() or "unknown maker"]
    if is_optimized():
        facts.append("optimized")
    else:
        facts.append("not optimized")
    return f"{platform.python_version()} ({', '.join(facts)})"


if __name__ == "__main__":
    print(describe())
    sys.exit(not is_optimized())
