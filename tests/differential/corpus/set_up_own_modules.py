"""Tasks see what the top of the script did to the program's own modules."""

import functools
import importlib

from pools import Pool, write_module

write_module(
    "shop/rules.py",
    """
    import configparser, dataclasses, functools, os, sqlite3, threading
    RATE = 1
    DEBUG = False
    handlers, order = {}, []
    parser = configparser.ConfigParser()
    @dataclasses.dataclass
    class Options:
        depth: int = 1
        lock: object = dataclasses.field(default_factory=threading.Lock)
    options = Options()
    class Plugin:
        known = {}
        def __init_subclass__(cls, key):
            assert key not in cls.known
            cls.known[key] = cls
    def register(function):
        handlers[function.__name__] = function
        order.append(function.__name__)
        return function
    def make_registry():
        names = []
        return lambda name=None: names.append(name) if name else names
    enrol = make_registry()
    def debug():
        global DEBUG
        DEBUG = True
        parser.read_string("[a]\\nb = c")
    def tax(amount): return amount * RATE
    def total(amount): return amount + tax(amount)
    @functools.singledispatch
    def show(value): return "anything"
    """,
)
write_module("shop/first.py", "from shop import rules\n@rules.register\ndef of_plugin(): return rules.RATE")
write_module("shop/second.py", "from shop import rules\n@rules.register\ndef of_loop(): return 0")
write_module(
    "database.py",
    """
    import sqlite3
    connection, ready = None, False
    def ask():
        global connection, ready
        if not ready:
            connection, ready = sqlite3.connect(":memory:"), True
        return connection.execute("select 6 * 7").fetchone()
    """,
)
import database  # noqa: E402
import shop.first  # noqa: E402, F401
from shop import rules  # noqa: E402

for name in ["second"]:
    importlib.import_module(f"shop.{name}")
rules.RATE = 5
rules.options.depth = 3
rules.NEW = [1]
rules.debug()
rules.enrol("ada")
plain_tax = rules.tax


@functools.wraps(plain_tax)
def rounded_tax(amount):
    return plain_tax(amount) + 0.5


rules.tax = rounded_tax


@rules.register
def of_script():
    return "script"


@rules.show.register
def _(value: int):
    return "number"


class Mine(rules.Plugin, key="mine"):
    pass


def look():
    registered = {name: function() for name, function in rules.handlers.items()}, rules.order, rules.enrol()
    data = rules.options.depth, rules.NEW, rules.DEBUG, rules.parser["a"]["b"]
    return registered, data, rules.Plugin.known == {"mine": Mine}, rules.show(1), rules.show("")


if __name__ == "__main__":
    database.ask()
    with Pool(1) as pool:
        print(pool.submit(rules.total, 10).result())
        print(pool.submit(look).result())
        print(pool.submit(database.ask).result())
