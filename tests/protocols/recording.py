"""The recorded shapes of each protocol, in `tests/data/protocols`, and their comparison with the source."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from pathlib import Path

from tests.protocols.inventory import Protocol
from tests.protocols.shapes import Shape

DIRECTORY = Path(__file__).resolve().parents[1] / "data" / "protocols"

ADVICE = """\
Something that travels between processes has changed, but the {name} protocol still has the number {number}:

{difference}

During an upgrade, processes of the last release meet processes with this change. Do one of these:

  1. If either of them could misread the other, {raising}.
     Then run: bin/record-protocols
  2. If each reads the other correctly, or if no release has had the number {number} yet,
     run: bin/record-protocols --keep-number {name}
  3. If it never leaves its process, add it to LOCAL in tests/protocols/inventory.py, and continue as in 2.
"""


def describe(protocol: Protocol, shapes: Iterable[Shape]) -> str:
    """Return the text of a protocol's recording for these shapes."""
    lines = [f"{shape.name} {shape.text}\n" for shape in sorted(shapes) if protocol.includes(shape)]
    return _heading(protocol) + "".join(lines)


def read(protocol: Protocol) -> str:
    return (DIRECTORY / f"{protocol.name}.txt").read_text()


def write(protocol: Protocol, text: str) -> None:
    (DIRECTORY / f"{protocol.name}.txt").write_text(text)


def has_same_number(protocol: Protocol, recorded: str) -> bool:
    return recorded.startswith(_heading(protocol))


def complaint(protocol: Protocol, recorded: str, current: str) -> str:
    """Say what to do about a difference between two recordings. The result is empty if there is none."""
    if recorded == current:
        return ""
    if not has_same_number(protocol, recorded):
        return f"The {protocol.name} protocol has the new number {protocol.number}. Run: bin/record-protocols"
    lines = difflib.unified_diff(recorded.splitlines(), current.splitlines(), "recorded", "now", lineterm="")
    return ADVICE.format(difference="\n".join(lines), **protocol._asdict())


def _heading(protocol: Protocol) -> str:
    return f"# {protocol.name} protocol {protocol.number}, written by bin/record-protocols\n"
