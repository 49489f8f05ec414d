"""Globals are not altered by the pickling hooks of their classes, and classes keep their order and registries."""

import threading

from pools import Pool


class OnlyOne(type):
    instances = {}  # noqa: RUF012

    def __call__(cls):
        if cls not in OnlyOne.instances:
            OnlyOne.instances[cls] = super().__call__()
        return OnlyOne.instances[cls]


class Settings(metaclass=OnlyOne):
    zebra = 1
    apple = 2


class Parent:
    _version = 1


class Child(Parent):
    _version = 1


class Forgetful:
    def __init__(self):
        self.table = {"key": 1}

    def __getstate__(self):
        return {}


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Failure(Exception):
    def __init__(self, text, code):
        super().__init__(text)
        self.code = code


class Checked(property):
    pass


class Shape:
    @Checked
    def sides(self):
        return 4


settings, forgetful, wrapper, failure = Settings(), Forgetful(), Wrapper([1, 1]), Failure("no", 7)
LockType = type(threading.Lock())
actions = [lambda: 1]
by_key = {"one": actions[0]}


def look():
    Parent._version = 2
    single = settings is Settings(), [name for name in vars(Settings) if name[0] != "_"]
    objects = forgetful.table, wrapper.count(1), failure.code, Shape().sides, actions[0] is by_key["one"]
    return single, Child._version, objects, isinstance(threading.Lock(), LockType)


if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(look).result())
