"""No message or pickled class changes without a decision about its protocol's number."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from tests.protocols import recording
from tests.protocols.inventory import LOCAL, PICKLING, PROTOCOLS
from tests.protocols.shapes import find_shapes

PACKAGE = Path(zcluster.__file__).parent
TASKS = PROTOCOLS[0]
SAMPLE = '''
class Setup(NamedTuple):
    """A docstring."""
    level: int = 0

class Base(msgspec.Struct, array_like=True):
    pass

class Ping(Base, tag=1):
    number: int

class Handle:
    def __reduce__(self):
        return reopen, (self.name,)

def reopen(name):
    return pickle.dumps((name, 1))
'''


def test_all_that_travels_is_as_recorded_for_its_protocol_number() -> None:
    shapes = find_shapes(PACKAGE, PICKLING)
    complaints = [recording.complaint(one, recording.read(one), recording.describe(one, shapes)) for one in PROTOCOLS]
    if any(complaints):
        pytest.fail("\n".join(filter(None, complaints)), pytrace=False)


def test_the_inventory_names_only_places_that_exist() -> None:
    named = [place for one in PROTOCOLS for place in (*one.pickled, *one.encoded, *one.whole)]
    for place in (*named, *LOCAL, *PICKLING):
        path = PACKAGE.parent.joinpath(*place.split("."))
        if not path.is_dir() and not path.with_suffix(".py").exists():
            assert f" {path.name}" in path.parent.with_suffix(".py").read_text(), place


def complaint_about(tmp_path: Path, old: str, new: str) -> str:
    file = tmp_path / "zcluster" / "tasks" / "new_module.py"
    file.parent.mkdir(parents=True)
    assert old in SAMPLE
    recordings = []
    for source in (SAMPLE, SAMPLE.replace(old, new)):
        file.write_text(source)
        recordings.append(recording.describe(TASKS, find_shapes(tmp_path / "zcluster", PICKLING)))
    return recording.complaint(TASKS, *recordings)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("level: int = 0", "level: int = 0\n    extra: int = 0"),
        ("level: int = 0", "level: int = 1"),
        ("class Setup", "class Settings"),
        ("number: int", "number: str"),
        ("tag=1", "tag=2"),
        (", array_like=True", ""),
        ("(self.name,)", "(self.name, 2)"),
        ("reopen(name)", "reopen(name, mode)"),
        ("(name, 1)", "(name, 1, 2)"),
    ],
)
def test_a_changed_shape_is_reported_with_the_remedy(tmp_path: Path, old: str, new: str) -> None:
    complaint = complaint_about(tmp_path, old, new)
    assert "zcluster/tasks/protocol.py" in complaint
    assert "bin/record-protocols --keep-number tasks" in complaint


def test_a_docstring_is_no_part_of_a_shape(tmp_path: Path) -> None:
    assert complaint_about(tmp_path, "A docstring.", "Another.") == ""
