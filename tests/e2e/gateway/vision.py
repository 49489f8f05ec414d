"""Services with classes of their own, which the gateway cannot import."""

from __future__ import annotations

import time
import zlib
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import TypedDict

import pydantic

import zcluster


class TooWide(ValueError):
    def __init__(self, *, width):  # pickle cannot make it again
        super().__init__(f"{width} is too wide")


class LensBroken(Exception):
    pass


@dataclass
class Box:
    width: int
    day: date = date(2030, 1, 2)

    def doubled(self):
        if self.width == 13:
            raise LensBroken("cracked")
        if self.width > 100:
            raise TooWide(width=self.width)
        return Box(2 * self.width, self.day.replace(day=1))


class Photo(pydantic.BaseModel):
    stars: int = pydantic.Field(gt=0)
    source: pydantic.HttpUrl
    path: Path = Path("a.png")


class Options(TypedDict):
    size: int


@zcluster.service
class Vision:
    def label(self, picture: bytes, top: int = 1):
        return [zlib.crc32(picture), top]

    def mirror(self, picture: bytes) -> bytes:
        return picture[::-1]

    def album(self, pictures: list[bytes], title: str, box: Box, is_public: bool, note):
        return repr([pictures, title, box.width, is_public, note])

    def rate(self, photo: Photo) -> Photo:
        return photo.model_copy(update={"stars": photo.stars + 1})

    def same(self, box: Box):
        return box

    def optional(self, picture: bytes | None = None, top: int = 1, title: str = "none", is_public: bool = False):
        return [picture, top, title, is_public]

    def opaque(self):
        return object()

    def one(self, box: Box) -> Box:
        return box.doubled()

    @zcluster.batched
    def batch(self, box: list[Box]) -> list[Box]:
        return [each.doubled() for each in box]

    def items(self, box: Box):
        yield box.doubled()
        return object()

    def endless(self):
        while True:
            yield "x" * 100_000


@zcluster.service
class AsyncVision:
    async def one(self, box: Box) -> Box:
        return box.doubled()

    @zcluster.batched
    async def batch(self, box: list[Box]) -> list[Box]:
        return [each.doubled() for each in box]

    async def items(self, box: Box):
        yield box.doubled()


@zcluster.job
def echo_message(name):
    return zcluster.current_job().receive(name)


@zcluster.service
class StrictVision(AsyncVision):
    def label(self, picture: bytes, top: int = pydantic.Field(1, gt=0)):
        return [zlib.crc32(picture), top]

    def scale(self, factor: float, width: int):
        return factor * width


@zcluster.service(validate=False)
class PlainVision:
    def loosely(self, count: int, scale: float, options: Options, box: Box, picture: bytes):
        return repr([count, scale, options, box, picture])

    def one(self, box: Box):
        return repr(box)


class Missing(zcluster.HTTPException):
    def __init__(self, *, name):
        super().__init__(404, f"no {name} in /photos", {"X-Reason": "missing"})


def chosen(name):
    if name == "nothing":
        raise Missing(name=name)
    return zcluster.Response(name, 201, {"Location": name}, "text/csv")


@zcluster.service
class Album:
    def one(self, name):
        return chosen(name)

    @zcluster.batched
    def batch(self, names):
        return [chosen(name) for name in names]

    def items(self, name):
        yield chosen(name)

    def answer(self, **options):
        return zcluster.Response(**options)

    def refuse(self, status):
        raise zcluster.HTTPException(status)

    def stream(self, *items):
        for item in items:
            if item == "fail":
                raise LensBroken
            yield zcluster.Response(**item) if isinstance(item, dict) else item

    def slow(self, path: str):
        while not Path(path).exists():
            time.sleep(0.01)
        raise Missing(name="film")
        yield

    def caption(self, text: str):
        return text


@zcluster.service
class AsyncAlbum:
    async def one(self, name):
        return chosen(name)

    @zcluster.batched
    async def batch(self, names):
        return [chosen(name) for name in names]

    async def items(self, name):
        yield chosen(name)
