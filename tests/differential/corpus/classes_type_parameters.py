"""`type` aliases, type parameters, and annotations that are evaluated late."""

from pools import Pool

exec(
    """
import dataclasses, functools, typing
type Json = int | list[Json]
type Pairs[T] = list[tuple[T, T]]
type Tree[T] = T | list[Tree[T]]
type Later = Missing
class Box[T, *Rest, **P]:
    def first[U](self, items: list[U]) -> U: return items[0]
def look():
    aliases = str(Json.__value__), str(Pairs.__value__), str(Tree[int]), Later.__name__
    return str(aliases).replace("__mp_main__", "__main__"), Box().first([1]), len(Box.__type_params__)
class Table[Bound: Missing, Choice: (Missing, int), Cell = int, **Arguments = [bytes]]: ...
def defaults():
    return [parameter.__default__ for parameter in Table.__type_params__]
@dataclasses.dataclass
class Node:
    children: list[Node]
    extra: Missing | None = None
    def add(self, other: Missing) -> Node: return Node([self, other])
class Row(typing.NamedTuple):
    cell: Missing
class Shape(typing.TypedDict):
    side: int
@functools.cache
def lazy(value: Missing) -> int:
    return Node([]).add(value), Row(1), Shape.__annotations__, [field.name for field in dataclasses.fields(Node)]
"""
)

if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(globals()["look"]).result())
        print(pool.submit(globals()["defaults"]).result())
        print(pool.submit(globals()["lazy"], 1).result())
