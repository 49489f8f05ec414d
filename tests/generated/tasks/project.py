"""The small project that every generated program changes, and the ways in which a task can read each part of it.

No function here changes anything, so a direct call and a task must agree. An edit on disk replaces the strings
"code 0" and "data 0".
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

MODEL = """\
import functools, types

RATE = "data 0"
TABLE = {"key": "data 0", "rows": [0]}
OPTIONS = types.SimpleNamespace(depth="data 0")
HANDLERS = {}

def logged(function):
    @functools.wraps(function)
    def wrapper(x):
        return "logged", function(x)
    return wrapper

def register(function):
    HANDLERS[function.__name__] = function
    return function

def helper(x, shift=0, *, scale=0): return "code 0", x, shift, scale
def score(x): return "code 0", x, RATE
def through_helper(x): return helper(x)
def table(x): return sorted(TABLE.items())
def depth(x): return OPTIONS.depth
def extra(x): return EXTRA
def rounded(x): return round(x)
def dispatch(x): return HANDLERS["handle"](x)
def with_default(x, function=score): return function(x)
def area_of(shape, x): return shape.area(x)

@logged
def decorated(x): return [RATE for _ in range(2)]

@register
def handle(x): return "code 0", RATE

class Base:
    unit = "data 0"
    def describe(self, x, shift=0, *, scale=0): return "code 0", self.unit, shift, scale

class Shape(Base):
    sides = "data 0"
    styles = {"key": 0, "rows": [0]}
    def area(self, x, shift=0, *, scale=0): return "code 0", self.sides, RATE, shift, scale
    def __call__(self, x): return self.describe(x)
    @property
    def label(self): return "code 0", self.sides
    @classmethod
    def make(cls, x): return "code 0", cls.sides
    @staticmethod
    def convert(x): return "code 0", RATE
    class Meta:
        order = "data 0"

DEFAULT = Shape()
DEFAULT.colour = "data 0"
bound = functools.partial(score)
"""
SHOP = """\
from shop import prices
from shop.prices import gross

CURRENCY = "data 0"

def quote(x): return "code 0", CURRENCY, gross(x)
"""
PRICES = """\
import model
from model import helper

TAX = "data 0"

def gross(x, shift=0, *, scale=0): return "code 0", TAX, shift, scale
def rated(x): return model.score(x)
def helped(x): return helper(x)

def currency(x):
    from . import CURRENCY
    return CURRENCY

def imported_late(x):
    import model as late
    return late.RATE

class Tile(model.Shape):
    def area(self, x): return "tile", super().area(x)
"""
FILES = {"model.py": MODEL, "shop/__init__.py": SHOP, "shop/prices.py": PRICES}
MODULE_FILES = {"model": "model.py", "shop": "shop/__init__.py", "shop.prices": "shop/prices.py"}

DEFINITIONS = {
    "score": "from model import score",
    "LIMIT": "LIMIT = VISITOR",
    "STOCK": 'STOCK = {"key": VISITOR, "rows": [0]}',
    "step": 'def step(x, shift=0, *, scale=0): return "code 0", LIMIT, shift, scale',
    "work": 'def work(x): return "code 0", step(x)',
    "stock": 'def stock(x): return "code 0", sorted(STOCK.items())',
    "spare": 'def spare(x): return "code 0", SPARE',
    "rate": 'def rate(x): return "code 0", VISITOR, model.RATE',
    "tax": 'def tax(x):\n    from shop.prices import TAX\n    return "code 0", TAX',
    "apply": 'def apply(function, x): return "code 0", function(x)',
    "wrapped": '@model.logged\ndef wrapped(x): return "code 0", LIMIT',
    "Order": (
        'class Order:\n    size = "code 0"\n'
        "    def total(self, x, shift=0, *, scale=0): return self.size, LIMIT, shift, scale"
    ),
    "Square": 'class Square(model.Shape):\n    def corner(self, x): return "code 0", self.unit',
    "kept": "kept = model.Shape()",
}
"""The program's own globals. `VISITOR` differs between two runs of one program in the same process."""


class Holds(enum.Enum):
    DATA = enum.auto()
    DICTIONARY = enum.auto()  # with the keys "key" and "rows"
    REGISTRY = enum.auto()  # with the key "handle"
    FUNCTION = enum.auto()
    METHOD = enum.auto()
    CLASS_METHOD = enum.auto()
    STATIC_METHOD = enum.auto()
    PROPERTY = enum.auto()


@dataclass(frozen=True)
class Slot:
    """A global or an attribute. Each of its `readers` is a function with all its arguments but the last."""

    path: str
    holds: Holds
    readers: list[str]
    exists: bool = True

    @property
    def owner(self) -> str:
        """The expression for the object that has the attribute. It is empty for a global of the program."""
        return self.path.rpartition(".")[0]

    @property
    def name(self) -> str:
        return self.path.rpartition(".")[2]


AREA = ["model.area_of, model.Shape()", "model.area_of, kept", "model.area_of, shop.prices.Tile()"]
AREA += ["lambda x: model.DEFAULT.area(x)", "lambda shapes, x: shapes[0].area(x), [Square()]"]
DESCRIPTION = ["model.Shape()", "kept", "apply, Square()", "lambda x: shop.prices.Tile().describe(x)"]
LABEL = ["lambda shape, x: shape.label, model.Shape()", "lambda x: model.DEFAULT.label"]
RATE = ["model.score", "score", "rate", "model.decorated", "model.dispatch", "model.bound", "model.with_default"]
RATE += ["shop.prices.rated", "shop.prices.imported_late", "apply, model.score", "functools.partial(apply, score)"]
RATE += ['lambda x: getattr(model, "RATE", None)', "lambda module, x: module.RATE, model", *AREA]

SLOTS = [
    Slot("LIMIT", Holds.DATA, ["work", "wrapped", "apply, work", "lambda order, x: order.total(x), Order()"]),
    Slot("STOCK", Holds.DICTIONARY, ["stock", "apply, stock"]),
    Slot("SPARE", Holds.DATA, ["spare", 'lambda x: globals().get("SPARE")'], exists=False),
    Slot("step", Holds.FUNCTION, ["work", "functools.partial(work)"]),
    Slot("Order.size", Holds.DATA, ["lambda x: Order.size", "lambda order, x: order.total(x), Order()"]),
    Slot("Order.total", Holds.METHOD, ["lambda x: Order().total(x)", "lambda order, x: order.total(x), Order()"]),
    Slot("model.RATE", Holds.DATA, RATE),
    Slot("model.TABLE", Holds.DICTIONARY, ["model.table", 'lambda x: list(model.TABLE["rows"])']),
    Slot("model.HANDLERS", Holds.REGISTRY, ["model.dispatch"]),
    Slot("model.OPTIONS.depth", Holds.DATA, ["model.depth"]),
    Slot("model.DEFAULT.colour", Holds.DATA, ["lambda x: model.DEFAULT.colour"]),
    Slot("model.EXTRA", Holds.DATA, ["model.extra", 'lambda x: hasattr(model, "EXTRA")'], exists=False),
    Slot("model.round", Holds.FUNCTION, ["model.rounded"], exists=False),
    Slot("model.helper", Holds.FUNCTION, ["model.through_helper", "shop.prices.helped", "lambda x: model.helper(x)"]),
    Slot("model.Base.unit", Holds.DATA, [*DESCRIPTION, "Square().corner"]),
    Slot("model.Base.describe", Holds.METHOD, DESCRIPTION),
    Slot("model.Shape.unit", Holds.DATA, DESCRIPTION, exists=False),
    Slot("model.Shape.describe", Holds.METHOD, DESCRIPTION, exists=False),
    Slot("model.Shape.sides", Holds.DATA, [*AREA, *LABEL, "lambda cls, x: cls.make(x), model.Shape"]),
    Slot("model.Shape.styles", Holds.DICTIONARY, ["lambda shape, x: sorted(shape.styles.items()), model.Shape()"]),
    Slot("model.Shape.area", Holds.METHOD, AREA),
    Slot("model.Shape.label", Holds.PROPERTY, LABEL),
    Slot("model.Shape.make", Holds.CLASS_METHOD, ["lambda x: model.Shape.make(x)", "lambda x: Square.make(x)"]),
    Slot("model.Shape.convert", Holds.STATIC_METHOD, ["lambda x: model.Shape.convert(x)", "lambda x: kept.convert(x)"]),
    Slot("model.Shape.Meta.order", Holds.DATA, ["lambda shape, x: shape.Meta.order, model.Shape()"]),
    Slot("shop.CURRENCY", Holds.DATA, ["shop.quote", "shop.prices.currency"]),
    Slot("shop.prices.TAX", Holds.DATA, ["shop.quote", "shop.gross", "tax"]),
    Slot("shop.prices.gross", Holds.FUNCTION, ["shop.quote", "lambda x: shop.prices.gross(x)"]),
]


@dataclass(frozen=True)
class Setting:
    """A setting that the manual lists as copied. `{}` stands for a small number."""

    statement: str
    reader: str
    context: str = ""


SETTINGS = [
    Setting("decimal.getcontext().prec = {}", "lambda x: decimal.Decimal(x) / 997", "decimal.localcontext(prec={})"),
    Setting("numpy.set_printoptions(precision={})", "lambda x: str(numpy.ones(1) / 7)", "numpy.printoptions({})"),
    Setting("sys.setrecursionlimit(400{})", "lambda x: sys.getrecursionlimit()"),
    Setting("socket.setdefaulttimeout(10{})", "lambda x: socket.getdefaulttimeout()"),
    Setting('csv.register_dialect("own", delimiter="{}")', 'lambda x: csv.get_dialect("own").delimiter'),
    Setting('os.environ["MODE"] = "{}"', 'lambda x: os.getenv("MODE")', 'mock.patch.dict(os.environ, MODE="{}")'),
]
