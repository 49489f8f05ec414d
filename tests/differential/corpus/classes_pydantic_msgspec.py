"""The script's pydantic models and msgspec structs work in tasks, as arguments and as results."""

import typing

import msgspec
import pydantic
from pools import Pool

T = typing.TypeVar("T")


class Item(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(frozen=True)
    count: int = pydantic.Field(alias="n")
    _seen: list = pydantic.PrivateAttr(default_factory=list)

    @pydantic.field_validator("count")
    @classmethod
    def positive(cls, value):
        return abs(value)

    @pydantic.computed_field
    @property
    def double(self) -> int:
        return 2 * self.count


class Page(pydantic.BaseModel, typing.Generic[T]):
    items: list[T]
    following: typing.Optional["Page[T]"] = None

    @pydantic.model_validator(mode="after")
    def not_empty(self):
        assert self.items
        return self


@pydantic.dataclasses.dataclass
class Size:
    width: int


adapter = pydantic.TypeAdapter(list[Item])


class Event(msgspec.Struct, tag=True, rename="camel", frozen=True):
    sent_by: str
    tags: tuple = msgspec.field(default_factory=tuple)


class Click(Event, kw_only=True):
    position: "Position"

    def __post_init__(self):
        if not self.sent_by:
            raise ValueError("no sender")


class Position(msgspec.Struct, typing.Generic[T], array_like=True, order=True):
    x: int
    y: T = 0


decoder = msgspec.json.Decoder(Click)
encoder = msgspec.json.Encoder()


def models(item):
    page = Page[Item](items=[{"n": -2}])
    return page.model_dump(), item._seen, Size("3").width, adapter.validate_python([{"n": -1}]), Item(n=item.count + 1)


def structs(click):
    text = encoder.encode(click)
    try:
        Click("", position=Position(1))
    except ValueError as error:
        return text, decoder.decode(text), Position(1) < Position(2), str(error)


if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(models, Item(n=4)).result())
        print(pool.submit(structs, Click("ada", position=Position(1, 2))).result())
