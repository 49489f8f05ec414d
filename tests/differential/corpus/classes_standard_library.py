"""The script's classes arrive as they are: enumerations, metaclasses, descriptors, ctypes, typing."""

import abc
import contextvars
import ctypes
import dataclasses
import enum
import functools
import itertools
import struct
import threading
import typing
import weakref

from pools import Pool

HEADER = struct.Struct("<HB")
P = typing.ParamSpec("P")
numbers = itertools.count(5)
local = threading.local()
local.name = "main"
request = contextvars.ContextVar("request")
request.set("first")
libc = ctypes.CDLL("libc.so.6")
libc.atof.restype = ctypes.c_double
labs = libc.labs
labs.argtypes, labs.restype = [ctypes.c_long], ctypes.c_long


class Color(enum.Enum):
    RED = 1
    CRIMSON = 1

    @enum.property
    def label(self):
        return self.name.lower()

    @classmethod
    def _missing_(cls, value):
        return cls.RED


class Mode(enum.Flag):
    NONE = 0
    READ = 1
    WRITE = 2
    BOTH = 3


class Status(int, enum.Enum):
    def __new__(cls, code, text):
        member = int.__new__(cls, code)
        member._value_, member.code = text, code
        return member

    OK = 200, "ok"


class Link(ctypes.Structure):
    _pack_ = 1
    _layout_ = "ms"


Link._fields_ = [("tag", ctypes.c_char), ("values", ctypes.c_int * 2), ("next", ctypes.POINTER(Link))]


class Pair(ctypes.Structure):
    _fields_ = [("x", ctypes.c_int), ("y", ctypes.c_double)]


class Frozen(abc.ABCMeta):
    def __setattr__(cls, name, value):
        if name == "LIMIT":
            raise AttributeError("frozen")
        super().__setattr__(name, value)


class Limits(metaclass=Frozen):
    LIMIT = 3


class Named:
    def __set_name__(self, owner, name):
        self.name = name

    def __get__(self, instance, owner):
        return self.name


class Key:
    field = Named()

    def __init__(self, text):
        self.text = text

    def __setstate__(self, state):
        self.text = state["text"] + SUFFIX * 0

    def __hash__(self):
        return hash(self.text)

    def __eq__(self, other):
        return self.text == other.text

    def known(self):
        return self in KEYS and HANDLERS["known"] is Key.known

    @functools.singledispatchmethod
    def kind(self, value):
        return "other"

    @kind.register
    def _(self, value: int):
        return "int"

    shout = functools.partialmethod(lambda self, end: self.text + end, "!")


SUFFIX = "?"
KEYS = {Key("a")}
HANDLERS = {"known": Key.known}
weak = weakref.ref(Key)


class Movie(typing.TypedDict, total=False):
    title: typing.Required[str]
    year: int


@typing.runtime_checkable
class Closable(typing.Protocol):
    def close(self): ...


@dataclasses.dataclass(slots=True, kw_only=True)
class Job(typing.Generic[P]):
    tags: list[str] = dataclasses.field(default_factory=list)


def enumerations():
    flags = Mode.BOTH is Mode.READ | Mode.WRITE, list(Mode.__members__)
    return list(Color.__members__), Color.CRIMSON.label, Color(9).name, flags, Status("ok").code, Status.OK + 1


def native(pair):
    link = Link(b"t", (1, 2))
    return HEADER.pack(1, 2), ctypes.sizeof(link), link.values[1], pair.y, libc.atof(b"1.5"), labs(-(2**40))


def ordinary():
    key = Key("a")
    return Limits.LIMIT, key.field, key.known(), key.kind(1), key.shout(), weak() is Key


def typed():
    return sorted(Movie.__required_keys__), Movie(title="x"), isinstance(1, Closable), Job(), Job.__qualname__


def state():
    return next(numbers), local.name, request.get()


if __name__ == "__main__":
    with Pool(1) as pool:
        for function in (enumerations, ordinary, typed, state):
            print(pool.submit(function).result())
        print(pool.submit(native, Pair(1, 2.5)).result())
