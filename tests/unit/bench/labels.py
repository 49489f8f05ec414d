"""Check that the labels of an SVG picture have room, by the widths of a real font."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import combinations, pairwise
from typing import NamedTuple
from xml.etree import ElementTree

SVG = "{http://www.w3.org/2000/svg}"
REGULAR = """32 40 46 84 64 95 78 27 39 39 50 84 32 36 32 34 64 64 64 64 64 64 64 64 64 64 34 34 84 84 84 53 100 68 69
70 77 63 58 77 75 29 29 66 56 86 75 79 60 79 69 63 61 73 68 99 69 61 69 39 34 39 84 50 50 61 63 55 63 62 35 63 63 28 28
58 28 97 63 61 63 63 41 52 39 63 59 82 59 59 52 64 34 64 84"""
BOLD = """35 46 52 84 70 100 87 31 46 46 52 84 38 42 38 37 70 70 70 70 70 70 70 70 70 70 40 40 84 84 84 58 100 77 76
73 83 68 68 82 84 37 37 77 64 100 84 85 73 85 77 72 68 81 77 110 77 72 73 46 37 46 84 50 50 67 72 59 72 68 44 72 71 34
34 67 34 104 71 69 72 72 49 60 48 71 65 92 65 65 58 71 37 71 84"""
"""The widths of ASCII 32 to 126 in DejaVu Sans, in hundredths of the font size. Other characters count as 100."""


class Shape(NamedTuple):
    name: str
    left: float
    top: float
    right: float
    bottom: float

    def touches(self, other: Shape) -> bool:
        across = min(self.right, other.right) - max(self.left, other.left)
        down = min(self.bottom, other.bottom) - max(self.top, other.top)
        return across > 0 and down > 0


def label_of(element: ElementTree.Element) -> Shape:
    text, kind = element.text, element.get("class").partition(" ")[0]
    size = 15 if kind == "title" else 12
    table = BOLD if kind in ("title", "name") else REGULAR
    widths = {chr(code): int(width) for code, width in enumerate(table.split(), start=32)} | {"·": 38}
    length = sum(widths.get(character, 100) for character in text) * size / 100
    left = float(element.get("x")) - length * {"start": 0, "middle": 0.5, "end": 1}[element.get("text-anchor")]
    baseline = float(element.get("y"))
    return Shape(text, left, baseline - 0.8 * size, left + length, baseline + 0.24 * size)


def marks_of(root: ElementTree.Element) -> Iterator[Shape]:
    def square(name: str, x: float, y: float, radius: float) -> Shape:
        return Shape(name, x - radius, y - radius, x + radius, y + radius)

    for path in root.iter(f"{SVG}path"):
        yield square("a marker", *map(float, re.findall(r"[\d.]+", path.get("d"))[:2]), 4.5)
    for ring in root.iter(f"{SVG}circle"):
        yield square("a ring", *(float(ring.get(name)) for name in ("cx", "cy", "r")))
    for line in root.iter(f"{SVG}polyline"):
        points = [complex(*map(float, point.split(","))) for point in line.get("points").split()]
        for first, last in pairwise(points):
            for percent in range(0, 100, 20):
                point = first + (last - first) * percent / 100
                yield square("a line", point.real, point.imag, 0.01)


def assert_labels_have_room(svg: str) -> None:
    root = ElementTree.fromstring(svg)
    labels = [label_of(element) for element in root.iter(f"{SVG}text")]
    for label in labels:
        assert 0 <= label.left < label.right <= float(root.get("width")), label
        assert 0 <= label.top < label.bottom <= float(root.get("height")), label
    assert [pair for pair in combinations(labels, 2) if pair[0].touches(pair[1])] == []
    assert [(label, mark) for mark in marks_of(root) for label in labels if label.touches(mark)] == []
