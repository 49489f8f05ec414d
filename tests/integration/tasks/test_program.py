"""A task sees the state of the program that submitted it. Each test is a script with a separate runner process.

`run(function, *args)` submits a call and waits; `runner.submit` and `runner.call` do it in two steps.

Ruff cannot check the programs in these strings. Put a new program into a file, as `tests/differential/corpus` does.
"""

from __future__ import annotations

import weakref
from functools import partial
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import HEAD, script
from zcluster.tasks.shipping.program import TARGETS_BYTES_MAX, Program


# -- changes ----------------------------------------------------------------------------------------------------------
def test_changed_globals_and_functions_are_seen(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        factor = 2
        options = {"depth": 1, "inner": [1, {"leaf": 1}]}
        def scale(n): return n * factor
        def task(n): return scale(n), options["depth"], options["inner"][1]["leaf"]
        assert run(task, 5) == (10, 1, 1)
        factor = 3
        assert run(task, 5) == (15, 1, 1)
        options["depth"] = 2
        options["inner"][1]["leaf"] = 9
        assert run(task, 5) == (15, 2, 9)
        def scale(n): return -n
        assert run(task, 5) == (-5, 2, 9)
        scale.__code__ = (lambda n: n + 100).__code__
        assert run(task, 5) == (105, 2, 9)
        del options
        try: run(task, 5)
        except NameError as error: assert "options" in str(error)
        else: raise AssertionError
        def max(*args): return "mine"
        def largest(): return max(1, 2)
        assert run(largest) == "mine"
        del max
        assert run(largest) == 2
        """,
    )


def test_tasks_submit_tasks_although_a_global_is_missing(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import zcluster
        class Window:
            def __reduce__(self): raise TypeError("no")
            def __call__(self): pass
        window = Window()
        def submit():
            from zcluster.tasks.shipping.program import Program
            return Program.current().prepare(abs) is not None
        def use(): window()
        assert run(submit)
        try: run(use)
        except zcluster.Unpicklable as error: assert "window" in str(error)
        else: raise AssertionError
        assert run(submit)
        """,
    )


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_objects_of_multiprocessing_are_shared(tmp_path: Path, method: str) -> None:
    script(
        tmp_path,
        f"""
        import multiprocessing, threading, time
        context = multiprocessing.get_context({method!r})
        """
        """
        lock, again, event, queue = context.Lock(), context.RLock(), context.Event(), context.Queue()
        counter, numbers = context.Value("i", 5), context.Array("d", [1.0, 2.0])
        ours, theirs = context.Pipe()
        simple, barrier = context.SimpleQueue(), context.Barrier(2)

        def is_free(lock): return lock.acquire(False) and (lock.release() or True)
        with lock: assert not run(is_free, lock)
        assert run(is_free, lock)
        def twice(lock):
            with lock, lock: return is_free(lock)
        assert run(twice, again) and again.acquire(False)
        again.release()
        def is_global_free(): return is_free(lock)
        with lock: assert not run(is_global_free)
        assert run(is_global_free)

        def wait(event): return event.wait(20)
        threading.Timer(0.1, event.set).start()
        assert run(wait, event)
        assert run(event.is_set)

        def add(counter, numbers):
            with counter.get_lock(): counter.value += 1
            numbers[1] *= 2
        run(add, counter, numbers)
        run(add, counter, numbers)
        assert counter.value == 7 and numbers[:] == [1.0, 8.0]

        def talk(queue, simple, theirs):
            simple.put(queue.get())
            queue.put(b"x" * 1_000_000)
            for number in range(1000): queue.put(number)
            theirs.send(theirs.recv() + 1)
        queue.put("hello")
        ours.send(1)
        run(talk, queue, simple, theirs)
        assert simple.get() == "hello" and ours.recv() == 2
        assert queue.get() == b"x" * 1_000_000 and [queue.get() for _ in range(1000)] == list(range(1000))

        def meet(barrier): return barrier.wait(20)
        one = threading.Thread(target=barrier.wait)
        one.start()
        assert run(meet, barrier) in (0, 1)
        """,
    )


def test_a_lock_is_released_when_its_holder_dies(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import multiprocessing
        lock = multiprocessing.get_context("fork").Lock()
        def take(): return lock.acquire()
        assert run(take)
        assert not lock.acquire(False)
        runner.close()
        assert lock.acquire(timeout=20)
        """,
    )


def test_functions_made_by_exec_do_not_pile_up(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        from zcluster.tasks.shipping.pickling import modules
        def make(number):
            namespace = {"number": number}
            exec("def add(n): return helper(n)\\ndef helper(n): return n + number", namespace)
            return namespace["add"]
        first = make(1000)
        for number in range(3 * modules.OWN_MADE_MAX):
            assert run(make(number), 1) == number + 1
            assert run(first, 1) == 1001
        assert len(runner.program._variables.modules) <= modules.OWN_MADE_MAX + 2
        """,
    )


def test_a_big_global_changed_in_place_is_seen(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import array
        table = {number: str(number) for number in range(100_000)}
        numbers = array.array("d", [0.0]) * 100_000
        rows = [[i, i] for i in range(50_000)]
        def look(i): return table.get(i), numbers[i], rows[i][1]
        assert run(look, 7) == ("7", 0.0, 7)
        sent = runner.sent_bytes
        assert run(look, 8) == ("8", 0.0, 8)
        assert runner.sent_bytes - sent < 1000, "sent once"
        table[7] = "seven"; numbers[7] = 7.5; rows[7][1] = "r"
        assert run(look, 7) == ("seven", 7.5, "r")
        del table[7]; table[7.0] = "7"
        assert run(look, 7)[0] == "7"
        for change in (lambda: table.pop(8), lambda: table.update({8: "8"}), table.popitem, lambda: table.clear()):
            change()
            assert run(lambda: list(table.items())[-3:]) == list(table.items())[-3:]
        """,
    )


def test_an_argument_takes_along_only_the_data_of_the_function_that_it_names(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import operator, pickle
        table, other, third = ({number: str(number) for number in range(size, 50_000)} for size in (0, 1, 2))
        def look(i): return table[i]
        def look_ahead(i): return i + 1
        def outlook(i): return i + 2
        def a_name_so_long_that_its_length_is_the_code_of_a_digit(i): return other[i]
        def nested(i): return third[i]
        assert (run(operator.call, look_ahead, 7), run(operator.call, outlook, 7)) == (8, 9)
        assert runner.sent_bytes < 50_000
        assert run(operator.call, look, 7) == "7"
        assert run(operator.call, a_name_so_long_that_its_length_is_the_code_of_a_digit, 7) == "7"
        assert run(lambda data: pickle.loads(data)(7), pickle.dumps(nested, 2)) == "7"
        """,
    )


def test_what_a_task_sets_in_a_global_the_next_task_sees(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        model, seen = None, []
        unrelated = 1
        def load():
            global model, made_here
            model, made_here = "loaded", 5
            seen.append(1)
        def use(): return model, len(seen), made_here
        run(load)
        assert run(use) == ("loaded", 1, 5)
        unrelated = 2
        assert run(use) == ("loaded", 1, 5)
        model = "the program's"
        assert run(use) == ("the program's", 1, 5)
        seen = []
        assert run(use) == ("the program's", 0, 5), "running `seen = []` again starts afresh"
        """,
    )


def test_a_late_task_gets_the_state_of_its_submit(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        step, log = 1, ["a"]
        class Config: rate = 1
        def see(): return step, list(log), Config.rate
        first = runner.submit(see)
        step = 2; log.append("b"); Config.rate = 2
        second = runner.submit(see)
        assert runner.call(*second) == (2, ["a", "b"], 2)
        assert runner.call(*first) == (1, ["a"], 1)
        assert runner.call(*second) == (2, ["a", "b"], 2)
        """,
    )


def test_changed_class_attributes_are_seen_by_old_instances_too(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        class Config:
            rate = 1
            options = {"a": 1}
            extra = 1
            def get(self): return self.rate
        kept = None
        def keep():
            global kept
            kept = Config()
        def look(): return kept.get(), Config.options["a"], hasattr(Config, "extra"), isinstance(kept, Config)
        run(keep)
        assert run(look) == (1, 1, True, True)
        Config.rate = 2
        Config.options["a"] = 5
        del Config.extra
        assert run(look) == (2, 5, False, True)
        Config.get = lambda self: "new"
        assert run(look) == ("new", 5, False, True)
        def anew():
            class Config: rate = 3
            return Config
        old = Config()
        Former = Config
        Config = anew()
        def kind(thing): return type(thing).rate, isinstance(thing, Config)
        assert run(kind, old) == (2, False)
        assert run(kind, Config()) == (3, True)
        assert type(run(lambda thing: thing, old)) is Former
        """,
    )


def test_state_that_an_object_in_the_runner_reads_is_never_stale(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        rate = 1
        class Model:
            def score(self): return rate
        model = None
        def load():
            global model
            model = Model()
        def use(): return model.score()
        run(load)
        assert run(use) == 1
        rate = 2
        assert run(use) == 2
        """,
    )


# -- all kinds of definitions -----------------------------------------------------------------------------------------
def test_classes_and_enums_keep_their_identity(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import abc, collections, dataclasses, enum, typing
        class Color(enum.Enum):
            RED = 1
            BLUE = 2
        class Planet(enum.Enum):
            EARTH = (5.9, 6.3)
            def __init__(self, mass, radius): self.mass = mass
        class Level(enum.IntFlag):
            LOW = 1
            HIGH = 2
        @dataclasses.dataclass(frozen=True)
        class Point:
            x: int
            color: Color = Color.RED
            tags: list = dataclasses.field(default_factory=list)
        @dataclasses.dataclass(slots=True)
        class Slim: x: int
        class Pair(typing.NamedTuple):
            a: int
            b: int = 2
        Old = collections.namedtuple("Old", "c d")
        T = typing.TypeVar("T")
        class Box(typing.Generic[T]):
            def __init__(self, item: T): self.item = item
        class Shape(abc.ABC):
            made = []
            @abc.abstractmethod
            def area(self): ...
            def __init_subclass__(cls, key="none", **more): Shape.made.append((cls.__name__, key))
        class Square(Shape, key="square"):
            def __init__(self, n): self.n = n
            def area(self): return self.n ** 2
            class Part: pass
        class Slotted:
            __slots__ = ("a",)
        names = {Color.RED: "red"}
        def check(point, pair, old, box, shape, slim):
            try: Shape()
            except TypeError: pass
            else: return "abstract classes can be made"
            try: Slotted().b = 1
            except AttributeError: pass
            else: return "slots are lost"
            changed = dataclasses.replace(point, x=2)
            assert point.color is Color.RED and names[point.color] == "red" and Color(1) is Color.RED
            assert Planet.EARTH.mass == 5.9 and Level.LOW | Level.HIGH == 3
            assert dataclasses.fields(Point)[0].default is dataclasses.MISSING
            assert isinstance(shape, Square) and shape.area() == 9 and Shape.made == [("Square", "square")], Shape.made
            assert isinstance(pair, Pair) and pair.b == 2 and isinstance(old, Old) and old.d == 4
            assert isinstance(box, Box) and Box[int](3).item == 3 and slim == Slim(1)
            return changed, pair, old, Color.BLUE, box, Square.Part, [shape], Planet.EARTH, slim
        found = run(check, Point(1), Pair(1), Old(3, 4), Box("x"), Square(3), Slim(1))
        assert found[:4] == (Point(2), Pair(1), Old(3, 4), Color.BLUE), found
        assert found[3] is Color.BLUE and type(found[4]) is Box and found[5] is Square.Part
        assert isinstance(found[6][0], Square) and found[7] is Planet.EARTH and found[8] == Slim(1)
        Square.more = 1
        assert run(lambda: Shape.made) == [("Square", "square")], "defined once"
        """,
    )


def test_functions_of_all_kinds(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import functools
        calls, factor = 0, 3
        @functools.lru_cache(maxsize=None)
        def square(n):
            global calls
            calls += 1
            return n * n
        def through(n): return square(n), calls
        assert run(square, 3) == 9 and run(through, 3) == (9, 1), "the cache lives on"
        def even(n): return n == 0 or odd(n - 1)
        def odd(n): return n != 0 and even(n - 1)
        assert run(even, 10) and run(odd, 7)
        def counted(function):
            count = 0
            @functools.wraps(function)
            def wrapper(*args):
                nonlocal count
                count += 1
                return function(*args), count
            return wrapper
        @counted
        def triple(n): return factor * n
        assert [run(triple, 2), run(triple, 2)] == [(6, 1), (6, 2)]
        def pair():
            shared = 0
            def up():
                nonlocal shared
                shared += 1
            return up, lambda: shared
        def use_pair(up, get):
            up()
            return get()
        assert run(use_pair, *pair()) == 1, "two functions share a cell"
        """,
    )


def test_methods_and_other_callables(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import functools
        factor = 3
        class Shape:
            def __init__(self, n): self.n = n
            def area(self): return self.n * factor
            def grow(self): self.n += 1; return self.n
            @classmethod
            def unit(cls): return cls(1)
            @staticmethod
            def twice(n): return 2 * n
            @property
            def size(self): return self.n
            @functools.cached_property
            def slow(self): return self.n + 0.5
        class Square(Shape):
            def area(self): return super().area() + 1
        square_2 = Square(2)
        assert run(square_2.area) == 7 and run(Shape.unit).n == 1 and run(Shape.twice, 4) == 8
        assert [run(square_2.grow), run(square_2.grow)] == [3, 3] and run(Shape.area, square_2) == 6
        assert run(functools.partial(pow, 2), 5) == 32 and run(functools.partial(Shape.twice, 4)) == 8
        assert run(lambda: (Square(1).size, Square(1).slow)) == (1, 1.5)
        def outer(k): return lambda n: n * k * factor
        multiply = outer(5)
        assert run(multiply, 2) == 30 and run(lambda f: f(2), outer(1)) == 6
        factor = 4
        assert run(multiply, 2) == 40
        @functools.singledispatch
        def show(value): return "other"
        @show.register
        def _(value: int): return "int"
        assert run(show, 1) == "int" and run(lambda: show("x")) == "other"
        def generate(n): yield from range(n)
        assert run(lambda: list(generate(3))) == [0, 1, 2]
        async def soon(): return factor
        import asyncio
        assert run(lambda: asyncio.run(soon())) == 4
        def hidden(): return eval("factor + 1")
        assert run(hidden) == 5
        """,
    )


def test_definitions_that_refer_to_each_other(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        plugins = {}
        class Plugin:
            def __init_subclass__(cls, key): plugins[key] = cls
        class First(Plugin, key="first"): pass
        def count(): return len(plugins), plugins["first"] is First, len(Plugin.__subclasses__())
        assert run(count) == (1, True, 1)
        First.x = 1
        assert run(count) == (1, True, 1)
        def f(): return g.other is f and f.other is g
        def g(): pass
        f.other, g.other = g, f
        assert run(f)
        shared = {}
        alias = shared
        class Store: cache = shared
        shared["store"] = Store
        holder = [shared]
        holder.append(holder)
        missing = object()
        def default(value=missing): return value is missing
        def same(): return Store.cache is shared, holder[0] is shared, alias is shared, holder[1] is holder, default()
        assert run(same) == (True,) * 5
        """,
    )


def test_exceptions_arrive_as_themselves(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        from zcluster.tasks.shipping.payload import RemoteTraceback
        class ApiError(Exception):
            def __init__(self, code, reason):
                super().__init__(f"{code}: {reason}")
                self.code = code
        class Gone(OSError):
            def __init__(self, path): super().__init__(2, "gone", path)
        class Held(Exception): pass
        def fail(kind, *args):
            try: {}["key"]
            except KeyError as error:
                found = kind(*args)
                found.add_note("a note")
                raise found from error
        def fail_again():
            try: fail(ApiError, 1, "one")
            except ApiError: raise Gone("/y")
        def hold():
            error = Held("x")
            error.file, error.n = open("/dev/null", "w"), 3
            raise error
        try: run(fail, ApiError, 404, "no such thing")
        except ApiError as error:
            assert (error.code, str(error), error.__notes__) == (404, "404: no such thing", ["a note"])
            assert type(error.__cause__) is KeyError and error.__cause__.args == ("key",)
            assert type(error.__cause__.__cause__) is RemoteTraceback
        try: run(fail_again)
        except Gone as error:
            assert (error.errno, error.filename) == (2, "/y")
            assert type(error.__context__) is ApiError and error.__context__.code == 1
            assert type(error.__cause__) is RemoteTraceback
        try: run(hold)
        except Held as error: assert error.n == 3
        """,
    )


# -- inside tasks -----------------------------------------------------------------------------------------------------
def test_plain_pickle_and_multiprocessing_inside_a_task(tmp_path: Path) -> None:
    shown = script(
        tmp_path,
        """
        import dataclasses, multiprocessing, pickle
        print("once")
        bonus = 100
        @dataclasses.dataclass
        class Result:
            score: float
            def total(self): return self.score + bonus
        def save(): return pickle.dumps(Result(0.5))
        def load(data): return pickle.loads(data).total()
        def double(n): return 2 * n + bonus
        def pool(how):
            with multiprocessing.get_context(how).Pool(1) as children:
                return children.map(double, [1, 2]), children.map(Result.total, [Result(1)])
        assert pickle.loads(run(save)) == Result(0.5)
        assert run(load, pickle.dumps(Result(2))) == 102
        assert run(pool, "fork") == ([102, 104], [101])
        assert run(pool, "spawn") == ([102, 104], [101])
        """,
    )
    assert shown.splitlines() == ["once"], "the script is not run again"


def test_what_only_the_task_knows_comes_back_by_value(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        factor = 2
        def make():
            global Made
            class Made: value = 3
            return Made(), lambda: factor, [Made]
        made, read, (kind,) = run(make)
        assert made.value == 3 and type(made) is kind and "Made" not in globals()
        factor = 5
        assert read() == 5
        assert run(lambda thing: isinstance(thing, Made), made)
        """,
    )


def test_a_manager_s_queue_as_an_argument(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import multiprocessing
        def report(queue): queue.put("half done")
        if __name__ == "__main__":
            with multiprocessing.get_context("fork").Manager() as manager:
                queue = manager.Queue()
                run(report, queue)
                assert queue.get(timeout=10) == "half done"
        """,
    )


# -- surroundings -----------------------------------------------------------------------------------------------------
def test_the_surroundings_are_the_program_s(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import logging, multiprocessing, os
        os.environ["FROM_PROGRAM"] = "1"
        def look():
            root = logging.getLogger()
            record = logging.makeLogRecord({"msg": "x", "levelname": "INFO"})
            text = root.handlers[0].format(record) if root.handlers else ""
            key = bytes(multiprocessing.current_process().authkey)
            return os.getcwd(), sys.path, os.environ.get("FROM_PROGRAM"), sys.argv, root.level, text, key, __file__
        def mine():
            key = bytes(multiprocessing.current_process().authkey)
            return os.getcwd(), sys.path, os.environ.get("FROM_PROGRAM"), sys.argv, logging.root.level, key, __file__
        def theirs():
            found = run(look)
            return (*found[:5], *found[6:]), found[5]
        assert theirs() == (mine(), "")
        logging.basicConfig(level=logging.INFO, format="<%(levelname)s %(message)s>")
        os.makedirs("below"); os.chdir("below")
        os.environ["FROM_PROGRAM"] = "2"; sys.path.append("/nowhere"); sys.argv.append("x")
        assert theirs() == (mine(), "<INFO x>")
        del os.environ["FROM_PROGRAM"]
        assert theirs() == (mine(), "<INFO x>")
        ready, *_ = runner.submit(look)
        shown = f"{ready!r} {ready.context.definitions!r} {runner.program!r}"
        assert "nowhere" not in shown and repr(bytes(multiprocessing.current_process().authkey))[2:10] not in shown
        os.environ["ZCLUSTER_NAME"] = "the program's"
        assert run(lambda: os.environ.get("ZCLUSTER_NAME")) != "the program's"
        """,
    )


def test_loggers_and_warnings_are_set_up_as_in_the_program(tmp_path: Path) -> None:
    (tmp_path / "own_logger.py").write_text(
        "import logging\nlog = logging.getLogger('own')\nlog.addHandler(logging.StreamHandler())\n"
    )
    script(
        tmp_path,
        """
        import logging, warnings, own_logger
        named = logging.getLogger("named")
        def written():
            found = []
            for logger in named, own_logger.log:
                for handler in logger.handlers: handler.emit = lambda record: found.append(record.getMessage())
            named.info("told"); own_logger.log.warning("once")
            return found
        def warned():
            with warnings.catch_warnings(record=True) as found:
                warnings.warn("expected"); warnings.warn("surprising")
            return [str(one.message) for one in found]
        named.addHandler(logging.StreamHandler())
        named.setLevel(logging.INFO)
        assert run(written) == ["told", "once"]
        named.setLevel(logging.WARNING)
        assert run(written) == ["once"]
        assert run(warned) == ["expected", "surprising"]
        warnings.filterwarnings("ignore", "expected")
        assert run(warned) == ["surprising"]
        """,
    )


def test_tracebacks_show_file_and_line(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import linecache, traceback
        def broken(): return {}["missing"]
        def text_of(function):
            try: run(function)
            except KeyError as error: return "".join(traceback.format_exception(error))
        text = text_of(broken)
        assert f'{__file__}", line 4, in broken' in text and '{}["missing"]' in text, text
        assert "namespace.py" not in text and "zcluster/tasks/shipping/calls.py" not in text, text
        source = "x = 1\\ndef cell():\\n    return {}['in a cell']\\n"
        linecache.cache["<cell 7>"] = len(source), None, source.splitlines(True), "<cell 7>"
        exec(compile(source, "<cell 7>", "exec"))
        text = text_of(cell)
        assert '<cell 7>", line 3, in cell' in text and "return {}['in a cell']" in text, text
        """,
    )


# -- where a program may come from ------------------------------------------------------------------------------------
PLAIN = f"""{HEAD}
class Thing: value = 4
offset = 1
def add(n): return n + offset, Thing()
number, thing = run(add, 1)
assert number == 2 and type(thing) is Thing
offset = 2
assert run(lambda: add(1)[0]) == 3
import traceback
def broken(): return {{}}["missing"]
try: run(broken)
except KeyError as error: text = "".join(traceback.format_exception(error.__cause__))
runner.close()
print("with source" if 'return {{}}["missing"]' in text else "without source")
print("done")
"""


@pytest.mark.parametrize("how", ["-c", "-", "-m", "zip", "-i"])
def test_programs_without_a_plain_file(tmp_path: Path, how: str) -> None:
    if how == "-c":
        shown = script(tmp_path, "", "-c", PLAIN)
    elif how in ("-", "-i"):
        shown = script(tmp_path, "", how, stdin=PLAIN)
    elif how == "-m":
        (tmp_path / "package").mkdir()
        (tmp_path / "package/__init__.py").write_text("")
        (tmp_path / "package/other.py").write_text("answer = 42\n")
        (tmp_path / "package/__main__.py").write_text(
            f"{PLAIN}\ndef relative():\n    from .other import answer\n    return answer\n"
            "assert run(relative) == 42\nrunner.close()\n"
        )
        shown = script(tmp_path, "", "-m", "package")
    else:
        import zipfile

        with zipfile.ZipFile(tmp_path / "program.zip", "w") as archive:
            archive.writestr("__main__.py", PLAIN)
        shown = script(tmp_path, "", str(tmp_path / "program.zip"))
    assert "done" in shown
    assert "with source" in shown or how in ("-", "-i"), "through a pipe there is none"


def test_a_spawned_or_forked_child_is_a_program_of_its_own(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import multiprocessing, os
        amount = 1
        class Box: value = 5
        def add(n):
            global amount
            amount += 1
            return n + amount, Box()
        def child(queue):
            with Runner() as mine:
                queue.put((mine.run(add, 1)[0], mine.run(add, 1)[0], type(mine.run(add, 1)[1]) is Box))
        if __name__ == "__main__":
            for how in ("spawn", "fork"):
                context = multiprocessing.get_context(how)
                queue = context.Queue()
                process = context.Process(target=child, args=(queue,))
                process.start()
                assert queue.get(timeout=20) == (3, 4, True)
                process.join()
            keys = runner.submit(add)[0].context.wire.program
            read, write = os.pipe()
            if os.fork() == 0:
                os.write(write, runner.submit(add)[0].context.wire.program)
                os._exit(0)
            assert os.read(read, 100) != keys
        """,
    )


def test_modules_that_go_by_value(tmp_path: Path) -> None:
    (tmp_path / "hidden").mkdir()
    (tmp_path / "hidden/plug.py").write_text(
        "base = 40\nclass K: pass\ndef g(x): return x + base\ndef f(x): return g(x), K()\n"
    )
    script(
        tmp_path,
        """
        import cloudpickle
        sys.path.insert(0, "hidden")
        import plug
        del sys.path[0]
        cloudpickle.register_pickle_by_value(plug)
        def through(): return plug.f(1)[0], plug.base, isinstance(plug.f(1)[1], plug.K)
        number, thing = run(plug.f, 2)
        assert number == 42 and type(thing) is plug.K
        assert run(through) == (41, 40, True)
        assert run(lambda k: type(k).__name__, plug.K()) == "K"
        plug.base = 1
        assert run(through) == (2, 1, True)
        """,
    )


def test_submodules_that_the_program_has_imported_are_there(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        def use(): return concurrent.futures.ThreadPoolExecutor.__name__, xml.etree.ElementTree.fromstring("<a/>").tag
        if __name__ == "__main__":
            import concurrent.futures, xml.etree.ElementTree
            assert run(use) == ("ThreadPoolExecutor", "a")
        """,
    )


def test_an_object_that_a_library_exports_on_first_use_is_found(tmp_path: Path) -> None:
    pytest.importorskip("pydantic")
    script(
        tmp_path,
        """
        import uuid, pydantic
        class Order(pydantic.BaseModel):
            key: pydantic.UUID4 | None = None
        def parse(text): return Order(key=text)
        key = uuid.uuid4()
        assert run(parse, str(key)) == Order(key=key)
        """,
    )


# -- what cannot travel -----------------------------------------------------------------------------------------------
def test_an_unpicklable_global_says_why_when_it_is_used(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import threading
        from zcluster.errors import Unpicklable
        lock, log = threading.Lock(), open("/dev/null", "w")
        state = {"lock": threading.RLock(), "event": threading.Event(), "log": log, "n": 1}
        def locked():
            with lock, state["lock"]:
                return state["event"].is_set(), state["n"]
        def maybe(write):
            if write: log.write("x")
            return "fine"
        assert run(locked) == (False, 1)
        state["n"] = 2
        assert run(locked) == (False, 2)
        import multiprocessing
        inherited = multiprocessing.Queue()
        def inherit(really): return inherited.get() if really else "fine"
        assert run(inherit, False) == "fine"
        assert run(maybe, False) == "fine"
        try: run(maybe, True)
        except Unpicklable as error: assert "log" in str(error) and "TextIOWrapper" in str(error), error
        else: raise AssertionError
        stream = (i for i in "x")
        for bad, words in ((lambda: run(print, stream), "argument 1 (generator) of print()"),
                           (lambda: run(sorted, [], key=stream), "key (generator) of sorted()")):
            try: bad()
            except Unpicklable as error: assert words in str(error), error
            else: raise AssertionError
        """,
    )


def test_a_global_that_another_thread_changes(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import threading, time
        from zcluster.errors import Unpicklable
        shared, stop = {}, False
        def fill():
            number = 0
            while not stop:
                number += 1
                shared[number % 5000] = [number]
                if number % 5000 == 0: shared.clear()
        def size(): return len(shared)
        thread = threading.Thread(target=fill)
        thread.start()
        try:
            assert all(0 <= run(size) <= 5000 for _ in range(20))
        finally:
            stop = True
            thread.join()
        class Restless(dict):
            def __reduce__(self): raise RuntimeError("dictionary changed size during iteration")
        restless = Restless()
        def look(): return restless
        try: run(look)
        except Unpicklable as error: assert "restless" in str(error) and "lock" in str(error), error
        else: raise AssertionError
        """,
    )


def test_many_threads_submit_at_once(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import threading
        values = {"n": 0}
        def read(n): return n + values["n"]
        ready, failures = [], []
        def submit():
            try: ready.extend(runner.submit(read, i) for i in range(100))
            except BaseException as error: failures.append(error)
        threads = [threading.Thread(target=submit) for _ in range(4)]
        for thread in threads: thread.start()
        for i in range(100): values["n"] = i
        for thread in threads: thread.join()
        assert not failures, failures
        assert len(ready) == 400
        assert run(read, 1) == 100
        """,
    )


# -- more -------------------------------------------------------------------------------------------------------------
@pytest.mark.shows(mistake="large arguments are slow")
def test_scattered_data_is_sent_once_and_dropped_with_its_handle(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import weakref
        table = runner.program.scatter({n: str(n) for n in range(100_000)})
        def look(data, n): return data[n], id(data)
        def look_global(n): return table[n], id(table)
        first = run(look, table, 5)
        sent = runner.sent_bytes
        assert first[0] == "5" and run(look, table, 5) == first, "always the same object"
        closure = (lambda data: lambda n: data[n])(table)
        assert run(closure, 6) == "6"
        assert run(look, data=table, n=7)[0] == "7"
        assert runner.sent_bytes - sent < 10_000
        definition = runner.submit(look, table, 1)[0].context.definitions[-1]
        assert definition is table.definition
        gone = weakref.ref(table)
        del table, closure
        run(lambda: 1)
        assert gone() is None
        """,
    )


def test_an_initializer_runs_once_in_each_runner(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        from zcluster.tasks.shipping.program import Program
        from zcluster.tasks.protocol import UNPREPARED
        started = []
        def prepare(value): started.append(value)
        def look(): return started
        with Runner(Program(initializer=prepare, initargs=(7,))) as other:
            assert [other.run(look), other.run(look)] == [[7], [7]]
        assert run(look) == []
        def fail(): raise ValueError("not today")
        with Runner(Program(initializer=fail)) as other:
            status, text, _ = other.status(*other.submit(look))
            assert status == UNPREPARED and b"not today" in text
        """,
    )


def test_an_edited_module_is_what_the_next_task_gets(tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text("import inner\ndef value(): return inner.number\nclass Base: kind = 1\n")
    (tmp_path / "inner.py").write_text("number = 1\n")
    script(
        tmp_path,
        """
        import pathlib, helper, inner, importlib
        class Mine(helper.Base): pass
        def task(): return helper.value(), Mine.kind
        assert run(task) == (1, 1) and run(helper.value) == 1
        pathlib.Path("inner.py").write_text("number = 22\\n")
        text = pathlib.Path("helper.py").read_text()
        pathlib.Path("helper.py").write_text(text.replace("kind = 1", "kind  = 2"))
        for module in (inner, helper): importlib.reload(module)
        class Mine(helper.Base): pass
        found = run(task), run(helper.value)
        assert found == ((22, 2), 22), found
        """,
    )


def test_a_task_that_submits_tasks_passes_its_program_on(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import pickle
        factor = 3
        class Item:
            def __init__(self, n): self.n = n
            def value(self): return self.n * factor
        def load(data): return pickle.loads(data).value()
        def nested(data):
            with Runner() as inner:
                return inner.run(load, data), inner.run(lambda: Item(2)).value()
        assert run(nested, pickle.dumps(Item(1))) == (3, 6)
        factor = 4
        assert run(nested, pickle.dumps(Item(1))) == (4, 8)
        """,
    )


def test_a_module_whose_file_is_gone_still_works(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import pathlib
        sys.dont_write_bytecode = True
        pathlib.Path("lonely.py").write_text("number = 1\\nclass Box: size = 2\\ndef get(): return number, Box.size")
        import lonely
        pathlib.Path("lonely.py").unlink()
        assert run(lambda: lonely.number) == 1 and run(lonely.get) == (1, 2)
        """,
    )


def test_a_library_that_runners_cannot_import_says_so_when_it_is_used(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import pathlib
        pathlib.Path("site-packages").mkdir()
        pathlib.Path("site-packages/lonely.py").write_text("number = 1")
        sys.path.append("site-packages")
        import lonely
        pathlib.Path("site-packages/lonely.py").unlink()
        def use(really): return lonely.number if really else "not used"
        assert run(use, False) == "not used"
        try: run(use, True)
        except Exception as error: assert "lonely" in str(error), error
        else: raise AssertionError
        """,
    )


def test_functions_that_hold_much_are_let_go() -> None:
    program, held = Program(), []
    for number in range(40):
        data = bytes([number]) * (TARGETS_BYTES_MAX // 16)
        function = partial(len, data) if number % 2 else lambda data=data: len(data)
        held.append(weakref.ref(function))
        program.prepare(function)
    del function
    assert sum(one() is not None for one in held) <= 16
    assert sum(map(len, program._by_blob)) <= TARGETS_BYTES_MAX


def test_a_map_compares_once(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        class Counted(dict):
            compared = 0
            def __reduce__(self):
                Counted.compared += 1
                return Counted, (dict(self),)
        table = Counted(a=1)
        def look(n): return table["a"] + n
        ready = runner.program.prepare(look)
        before = Counted.compared
        for n in range(100): runner.program.add_arguments(ready, ([(n,)],), {})
        assert Counted.compared == before
        """,
    )


def test_a_function_that_reaches_nothing_is_not_concerned_by_changes(tmp_path: Path) -> None:
    """So its submits need not look for them, however big the program's data are."""
    script(
        tmp_path,
        """
        from zcluster.bench.workload import noop
        from zcluster.tasks.shipping.program import Program
        table = {number: str(number) for number in range(100_000)}
        def look(i): return table[i]
        program = Program()
        looks, nothing = program.prepare(look).context, program.prepare(noop).context
        table[7] = "seven"
        assert program.prepare(noop).context is nothing
        assert program.prepare(look).context is not looks
        """,
    )
