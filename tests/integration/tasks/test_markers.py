"""An object that a library holds keeps its identity inside a global, unless the runner's has another state."""

from __future__ import annotations

import random
import textwrap
from pathlib import Path

import pytest

from tests.depth import SEED, deep
from tests.integration.tasks.scripts import script

LIBRARY = """
import collections, functools, threading, types
class Empty: pass
class Slotted: __slots__ = ()
class Text(str): pass
class Box:
    def __init__(self, value): self.value = value
    @functools.cached_property
    def twice(self): return self.value * 2
    @functools.cached_property
    def thrice(self): return self.value * 3
Pair = collections.namedtuple("Pair", "x y")
def ring():
    box = Box([])
    box.value.append(box)
    return box
A, B, SHARED, ITEMS, LATE = object(), object(), Box(1), [], None
class Defaults: mode, box = A, Box(0)
def get(name): return globals()[name]
def put(name, value): globals()[name] = value
def choose(mode): Defaults.mode = mode
def first_b(b=B): return b
def bump(): SHARED.value += 1
"""
HEAD = """
import os, warnings, zlib
sys.path.append("site-packages")
import marks
warnings.simplefilter("error")
warnings.simplefilter("ignore", ResourceWarning)  # the test runner leaves its pipes open
if __name__ == "__main__": os.dup2(1, 2)
"""
VALUES = (
    *("object()", "Empty()", "Slotted()", "Text('a')", "Box(1)", "Pair(1, 2)", "types.SimpleNamespace()", "ring()"),
    *("Box(set('abcdef'))", "Box(lambda: 1)", "Box(threading.Lock())", "Box(A)"),
    *("[]", "{}", "'<no value>'", "float('nan')", "tuple([1])"),
)
PLACES = (
    "_M{n} = {value}\ndef get{n}(): return _M{n}",
    "class C{n}:\n    __m = {value}\n    def get(self): return self.__m\nget{n} = C{n}().get",
    "class C{n}:\n    class Inner: m = {value}\ndef get{n}(): return C{n}.Inner.m",
    "_M{n} = {value}\nclass C{n}: m = _M{n}\ndef get{n}(): return C{n}.m",
)
HOLDERS = (
    ("marks.Box({})", "{}.value"),
    ("[marks.Box(0), dict(key={})]", "{}[1]['key']"),
    ("lambda box=marks.Box({}): box", "{}().value"),
    ("type('Own', (), dict(box=marks.Box({})))", "{}.box.value"),
)


def noticed(directory: Path, text: str, library: str = "") -> list[str]:
    """Run a script beside the library `marks`. Return the place that each notice names."""
    (directory / "site-packages").mkdir()
    (directory / "site-packages/marks.py").write_text(LIBRARY + library)
    output = script(directory, HEAD + textwrap.dedent(text))
    return [line.removeprefix("zcluster: a global holds ").partition(",")[0] for line in output.splitlines()]


@pytest.mark.parametrize("seed", range(deep(1)))
def test_each_marker_of_a_generated_library_keeps_its_identity(tmp_path: Path, seed: int) -> None:
    draw = random.Random(f"{SEED} {seed}")
    library, lines, checks = [], [], []
    for n, (value, place) in enumerate((value, place) for value in VALUES for place in PLACES):
        library.append(place.format(n=n, value=value))
        for name in (f"first{n}", f"second{n}"):
            make, read = draw.choice(HOLDERS)
            lines.append(f"{name} = " + make.format(f"marks.get{n}()"))
            checks.append(f"({value!r}, {read.format(name)} is marks.get{n}())")
    lines.append(f"wrong = run(lambda: [one for one, same in [{', '.join(checks)}] if not same])")
    assert noticed(tmp_path, "\n".join([*lines, "assert not wrong, wrong"]), "\n".join(library)) == []


def test_a_marker_in_a_library_s_container_keeps_its_identity(tmp_path: Path) -> None:
    library = """
_UNITS, _ORDER = {"m": Box("m"), 2: object()}, (Empty(), Empty())
def every(): return [*_UNITS.values(), *_ORDER]
"""
    text = """
        held = marks.every()
        assert run(lambda: [one is own for one, own in zip(held, marks.every())]) == [True] * 4
    """
    assert noticed(tmp_path, text, library) == []


def test_a_marker_may_be_a_global_itself_or_be_in_an_own_module(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text("table = {}")
    text = """
        import work
        alone = marks.get("A")
        work.table["mode"] = marks.get("B")
        assert run(lambda: (alone is marks.get("A"), work.table["mode"] is marks.get("B"))) == (True, True)
    """
    assert noticed(tmp_path, text) == []


def test_a_changed_object_arrives_changed_with_one_notice(tmp_path: Path) -> None:
    text = """
        box, other = marks.Box(marks.get("SHARED")), [marks.get("SHARED")]
        if __name__ == "__main__":
            for expected in (1, 2, 3):
                assert run(lambda: (box.value.value, box.value is other[0])) == (expected, True)
                marks.bump()
    """
    assert noticed(tmp_path, text) == ["marks.SHARED"]


def test_cached_properties_are_no_change_unless_assigned(tmp_path: Path) -> None:
    text = """
        box = marks.Box(marks.get("SHARED"))
        assert box.value.twice == 2
        assert run(lambda: marks.get("SHARED").thrice) == 3
        assert run(lambda: box.value is marks.get("SHARED"))
        box.value.twice = 7
        assert run(lambda: box.value.twice) == 7
    """
    assert noticed(tmp_path, text) == ["marks.SHARED"]


def test_what_the_program_puts_into_a_library_turns_into_nothing_else(tmp_path: Path) -> None:
    text = """
        if __name__ == "__main__":
            box = marks.Box([object(), marks.Box(5), marks.get("ITEMS"), marks.Empty()])
            marks.choose(box.value[0])
            marks.put("NEW", box.value[1])
            box.value[2].append(6)
            marks.put("LATE", box.value[3])
            def look(): return box.value[0] is marks.get("A"), box.value[1].value, box.value[2], type(box.value[3])
            assert run(look) == (False, 5, [6], marks.Empty)
    """
    assert sorted(noticed(tmp_path, text)) == ["marks.Defaults.mode", "marks.LATE"]


def test_an_object_that_the_set_up_puts_into_a_library_gives_no_notice(tmp_path: Path) -> None:
    text = """
        mine, mark = marks.Box(9), object()
        marks.Defaults.box = mine
        marks.B = mark
        assert run(lambda: (mine is marks.Defaults.box, mine.value)) == (True, 9)
        assert run(lambda: mark is not marks.first_b())
    """
    assert noticed(tmp_path, text) == []


def test_an_object_that_pickles_by_its_name_gives_no_notice(tmp_path: Path) -> None:
    library = "import os\nclass Named(Box):\n    def __reduce__(self): return 'NAMED'\nNAMED = Named(os.getpid())"
    text = """
        held = [marks.get("NAMED")]
        assert run(lambda: held[0] is marks.get("NAMED"))
    """
    assert noticed(tmp_path, text, library) == []


@pytest.mark.parametrize("kind", ["object", "Empty"])
def test_a_swap_of_two_bare_markers_arrives_beside_the_changes_of_a_task(tmp_path: Path, kind: str) -> None:
    text = """
        box = marks.Box(marks.get("A"))
        def look():
            box.calls = getattr(box, "calls", 0) + 1
            return box.calls, [name for name in "AB" if box.value is marks.get(name)]
        assert run(look) == (1, ["A"])
        box.value = marks.get("B")
        assert run(look) == (2, ["B"])
    """
    assert noticed(tmp_path, text, f"A, B = {kind}(), {kind}()") == []


@pytest.mark.parametrize(("make", "read"), [("{}", "{}"), *HOLDERS[:3]])
@pytest.mark.parametrize(("value", "notices"), [(1, []), (2, ["marks.SHARED"])])
def test_a_lost_change_of_an_object_that_the_script_names_gives_a_notice(tmp_path, make, read, value, notices):
    text = f"""
        held = {make.format(f"marks.SHARED.holding({value})")}
        assert run(lambda: {read.format("held")} is marks.SHARED)
    """
    assert noticed(tmp_path, text, "Box.holding = lambda box, value: vars(box).update(value=value) or box") == notices


def test_a_change_that_the_set_up_repeats_gives_no_notice(tmp_path):
    text = """
        held, alias = [marks.SHARED], marks.SHARED
        marks.SHARED.value = 5
        assert run(lambda: (held[0].value, alias.value)) == (5, 5)
    """
    assert noticed(tmp_path, text) == []


def test_a_random_generator_the_environment_and_a_cache_are_no_lost_changes(tmp_path):
    library = "import random\nDICE = Box(random.Random())\ndef use(box): return vars(box).setdefault('cache', 3)"
    text = """
        held = [marks.SHARED, marks.DICE, os.environ]
        assert marks.use(held[0]) == run(lambda: marks.use(held[0]))
    """
    assert noticed(tmp_path, text, library) == []


def test_only_a_lost_change_of_an_object_imported_with_from_gives_a_notice(tmp_path):
    library = "SAME, REPEATED = Box(1), Box(1)\nBox.holding = lambda box, value: vars(box).update(value=value) or box"
    text = """
        from marks import REPEATED, SAME, SHARED
        REPEATED.value = 5
        held = [SHARED.holding(2)]
        assert run(lambda: (held[0] is SHARED, SAME.value, REPEATED.value)) == (True, 1, 5)
    """
    assert noticed(tmp_path, text, library) == ["marks.SHARED"]


TABLES = """
SIZE = 120_000
FLAT, NESTED, SAME = {}, {"words": []}, dict.fromkeys(map(str, range(SIZE)), 0.5)
COUNTS, GROUPS = collections.Counter(), collections.defaultdict(list)
QUEUE, CHAIN = collections.deque(maxlen=3), collections.ChainMap({}, {'a': 1})
def load(table, turn=0):
    if table == "FLAT": FLAT.update(SAME | {"7": turn})
    if table == "NESTED": get(table)["words"] += [n / 2 for n in range(2 * SIZE)]
    if table == "SAME": SAME["7"] = turn
    if table == "COUNTS": COUNTS.update("abc")
    if table == "GROUPS": GROUPS["a"].append(1)
    if table == "QUEUE": QUEUE.extend((turn, 5))
    if table == "CHAIN": CHAIN["a"] = turn
"""


@pytest.mark.parametrize("table", ["FLAT", "NESTED", "SAME", "COUNTS", "GROUPS", "QUEUE", "CHAIN"])
def test_a_library_s_table_that_the_script_imports_by_name_follows_the_program(tmp_path, table):
    text = f"""
        from marks import {table}, load
        def look(): return zlib.crc32(repr({table}).encode()), {table} is marks.get("{table}")
        for turn in range(2):
            load("{table}", turn)
            assert run(look) == look()
    """
    assert noticed(tmp_path, text, TABLES) == []


def test_the_script_s_entry_arrives_in_a_library_s_table_that_cannot_be_pickled(tmp_path):
    text = """
        from marks import PARTS
        def add(table): table["size"] = 3
        add(PARTS)
        assert run(lambda: (PARTS["size"], next(PARTS["numbers"]))) == (3, 0)
    """
    assert noticed(tmp_path, text, "PARTS = {'numbers': (n for n in range(3))}") == []


def test_a_library_s_table_that_the_runner_has_too_gives_no_notice(tmp_path):
    text = """
        from marks import COUNTS, FLAT, SAME, load
        from sys import modules
        nothing = load("FLAT")
        def look():
            nothing = load("FLAT")
            COUNTS["tasks"] += 1
            return len(FLAT), len(SAME), "marks" in modules
        assert run(look) == (marks.SIZE, marks.SIZE, True)
    """
    assert noticed(tmp_path, text, TABLES) == []
