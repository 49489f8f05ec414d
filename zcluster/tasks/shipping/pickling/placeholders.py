"""Report what could not be sent to a runner: by a placeholder that raises when it is used, or by a warning.

No remedy is `import_script=True`. It runs the script's top again, so it repeats effects such as `open(path, "w")`, and
it loses all that the program does below its guard. That turns an error into a wrong answer.
"""

import warnings
from typing import Any, Final

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping import script

FORK: Final = 'mp_context=multiprocessing.get_context("fork") to Executor, or that context to Pool'
"""The end of a message, after "pass"."""
REMEDY: Final = (
    "Use it only in the program, or create one for each process, in the task or in an initializer. Unless it is a "
    "file, an iterator or a connection, you can also create it in an importable module, or create it before the "
    f"executor and pass {FORK}"
)
"""For an object that cannot be sent. A module would open a file again, and forks would repeat an iterator's items."""


def warn(
    subject: str, reason: str = "", line: int = 0, *, is_certain: bool = True, remedy: str = "Do it in an initializer"
) -> None:
    """Warn that tasks lack a part of the program's set-up. `line` is a line of the script.

    The user of an installed script cannot mend it, and so gets a notice, which `-W error` does not raise.
    """
    verb = "does" if is_certain else "may"
    text = f"{subject} {verb} not reach the program's tasks{f' ({reason})' if reason else ''}. {remedy}, or pass {FORK}"
    file = script.namespace().get("__file__", "__main__")
    if script.is_installed(file) and script.current().file:
        notify(text)
    else:
        warnings.warn_explicit(f"zcluster: {text}", RuntimeWarning, file, line)


class Unavailable:
    """A placeholder for an object."""

    def __init__(self, reason: str) -> None:
        object.__setattr__(self, "_reason", reason)

    def __reduce__(self) -> tuple[type[Unavailable], tuple[str]]:
        return Unavailable, (reason_of(self),)

    def __repr__(self) -> str:
        return f"<not available here: {reason_of(self)}>"


class UnavailableClass(type):
    """The type of placeholders for classes: `pickle` and `isinstance` accept only a real class."""

    def __repr__(cls) -> str:
        return f"<not available here: {reason_of(cls)}>"


def unavailable_class(name: str, reason: str) -> type:
    return UnavailableClass(name, (), {"_reason": reason, "__new__": _refuse, "__module__": "__main__"})


def is_unavailable(value: Any) -> bool:
    return type(value) in (Unavailable, UnavailableClass)


def reason_of(placeholder: Any) -> str:
    return str(vars(placeholder)["_reason"])


def _refuse(self: Any, /, *args: object, **kwargs: object) -> Any:
    from zcluster.errors import Unpicklable

    raise Unpicklable(reason_of(self))


_OPERATIONS: Final = """getattr setattr delattr call getitem setitem delitem contains iter next len bool enter exit
    int float index str add radd sub rsub mul rmul truediv rtruediv floordiv mod matmul pow neg lt le gt ge eq ne hash
    format await aenter aiter instancecheck subclasscheck fspath or ror and rand"""
for _operation in _OPERATIONS.split():
    setattr(Unavailable, f"__{_operation}__", _refuse)
for _operation in ("getattr", "call", "getitem", "iter", "instancecheck", "subclasscheck"):
    setattr(UnavailableClass, f"__{_operation}__", _refuse)
