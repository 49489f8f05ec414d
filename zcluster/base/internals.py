"""Keeps the internal members of a public class out of `help()` and the Python reference.

Some members have no underscore because other packages of zcluster call them. A class lists these in `_INTERNAL`,
which changes only what is shown:

    class Client(metaclass=HidesInternals):
        _INTERNAL = ("for_jobs", "actor_backend")

`bin/docs` reads the same tuple from the source, so it must be a literal.
"""

from abc import ABCMeta


class HidesInternals(ABCMeta):
    """A metaclass that omits the names in `_INTERNAL` from `dir(cls)`, which is where `help()` finds the members.

    It derives from `ABCMeta` so that a subclass can also have abstract base classes.
    """

    # The check of `ABCMeta` is several times slower, and submitting a task checks the types of futures.
    __instancecheck__ = type.__instancecheck__

    def __dir__(cls) -> list[str]:
        internal: set[str] = set()
        for base in cls.__mro__:
            internal.update(vars(base).get("_INTERNAL", ()))
        return [name for name in super().__dir__() if name not in internal]
