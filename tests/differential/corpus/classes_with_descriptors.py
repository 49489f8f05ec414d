"""Single dispatch, abstract bases, properties and private methods of the script work in tasks."""

import abc
import functools

from pools import Pool


@functools.singledispatch
def kind(value):
    return "other"


@kind.register
def _(value: int):
    return "int"


@kind.register
def _(value: str):
    return "str"


class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self): ...

    @property
    def double(self):
        return 2 * self.area()

    @functools.cached_property
    def label(self):
        return self.__secret()

    def __secret(self):
        return type(self).__name__

    @functools.singledispatchmethod
    def grow(self, by):
        return "unknown"

    @grow.register
    def _(self, by: int):
        return self.area() + by


class Square(Shape):
    def area(self):
        return 4 + (super().area() or 0)


Shape.register(tuple)


def describe(shape):
    return shape.double, shape.label, shape.grow(1), shape.grow(""), isinstance((), Shape), Shape.__abstractmethods__


if __name__ == "__main__":
    with Pool(2) as pool:
        print(list(pool.map(kind, [1, "a", 2.0])), pool.submit(describe, Square()).result())
        print(type(pool.submit(Shape).exception()).__name__)
