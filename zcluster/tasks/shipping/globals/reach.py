"""Judge from bytecode which globals a function can reach.

A function is *harmless* if it can reach only the globals that it names; a submit then compares only those. It is
*reflective* if it may look globals up by a computed name; its tasks then get all of them.
"""

import builtins
import re
import sys
import types
from typing import Any, Final

from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.modules import attribute, globals_of, is_importable, is_script, module_name
from zcluster.tasks.shipping.pickling.pickler import Pickler
from zcluster.tasks.shipping.script import is_own_file

_HARMLESS_NAMES: Final = """
    __future__ abc array base64 binascii bisect bz2 calendar cmath collections colorsys configparser copy csv
    dataclasses datetime decimal difflib enum errno fnmatch fractions functools glob gzip hashlib heapq hmac html
    http io itertools json keyword locale logging lzma math mimetypes numbers numpy operator os pathlib platform
    posixpath pprint queue random re secrets select shlex shutil signal socket sqlite3 ssl stat statistics string
    struct subprocess tarfile tempfile textwrap threading time tomllib traceback typing unicodedata urllib uuid
    warnings xml zipfile zlib zoneinfo"""
HARMLESS_MODULES: Final = frozenset(_HARMLESS_NAMES.split())
"""Modules that give no access to the functions or objects of the script."""
_REFLECTIVE: Final = frozenset(("eval", "exec", "globals", "locals", "vars", "compile", "__import__", "breakpoint"))
_FINDS_GLOBALS: Final = frozenset(("eval", "exec", "globals", "__main__"))
_FINDS_GLOBALS_AS_ATTRIBUTE: Final = frozenset(("__subclasses__", "__globals__", "f_globals", "getmodule"))


def is_reflective(pickler: Pickler) -> bool:
    """Return whether the functions that were pickled may look up globals of the script without naming them."""
    for function in pickler.functions:
        code = analyze(function.__code__)
        if is_script(module_name(function.__globals__)) and (
            not _FINDS_GLOBALS.isdisjoint([*code.loads, *code.imports])
            or not _FINDS_GLOBALS_AS_ATTRIBUTE.isdisjoint(code.names)
            or ("modules" in code.names and "sys" in code.names)
            or ("__name__" in code.loads and "import_module" in code.names)
            or (not code.names.isdisjoint(("query", "eval")) and any("@" in text for text in code.strings))  # pandas
        ):
            return True
    return False


def names_in_strings(pickler: Pickler) -> list[GlobalName]:
    """Return the globals that the functions name in strings, as in `eval("table")`."""
    names: list[GlobalName] = []
    for function in pickler.functions:
        module = module_name(function.__globals__)
        if is_script(module):
            words = re.findall(r"\w+", " ".join(analyze(function.__code__).strings))
            names += [GlobalName(module, word) for word in words if word in function.__globals__]
    return names


def track_code(detector: ChangeDetector, pickler: Pickler) -> tuple[list[Any], bool]:
    """Add the functions and classes that were pickled to the detector.

    Returns:
        The values that they hold, and whether their code is harmless.
    """
    held: list[Any] = []
    for function in pickler.functions:
        held += detector.add_function(function)
    for cls in pickler.classes:
        held += detector.add_class(cls)
    codes = [analyze(function.__code__) for function in pickler.functions]
    harmless = (
        not pickler.classes  # tasks may have left objects in their attributes
        and all(value is not None for value in held)
        and all(_REFLECTIVE.isdisjoint(code.reads) for code in codes)
        and not is_reflective(pickler)
        and all(HARMLESS_MODULES.issuperset(name.partition(".")[0] for name in code.imports) for code in codes)
    )
    return held, harmless


def track_names(detector: ChangeDetector, pickler: Pickler) -> None:
    """Require the names in a pickle to go on standing for the same objects."""
    for (module, variable), value in pickler.referred.items():
        detector.add_part(globals_of(module).get, variable, value)
    for member in pickler.members.values():
        detector.add_part(_is_in_its_class, member, True)
    for value in pickler.code:
        if callable(value) and is_importable(value) and is_own_file(vars(sys.modules[value.__module__])):
            detector.add_importable(value)


def _is_in_its_class(member: tuple[Any, str, Any]) -> bool:
    cls, path, value = member
    return bool(attribute(cls, path) == value)  # each look-up of a class method makes a new object


def is_harmless_import(function: Any) -> bool:
    """Return whether a function that the runner imports gives no access to the script."""
    if type(function) is types.FunctionType and not function.__closure__:
        code = analyze(function.__code__)
        plain = all(hasattr(builtins, name) and name not in function.__globals__ for name in code.reads)
        if plain and _REFLECTIVE.isdisjoint(code.reads) and not code.imports:
            return True  # it reaches nothing but its arguments
    module = str(getattr(function, "__module__", None) or "builtins").partition(".")[0].lstrip("_")
    return module in HARMLESS_MODULES or (module == "builtins" and getattr(function, "__name__", "") not in _REFLECTIVE)
