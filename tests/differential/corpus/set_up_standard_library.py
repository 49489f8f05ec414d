"""Settings, registrations and patches at the top of the script hold in its tasks."""

import builtins
import codecs
import csv
import datetime
import decimal
import gc
import json
import locale
import mimetypes
import os
import signal
import socket
import sqlite3
import sys
import tempfile
import time
import types
from unittest import mock
from xml.etree import ElementTree

from pools import Pool

decimal.getcontext().prec = 5
sys.setrecursionlimit(5000)
sys.set_int_max_str_digits(9000)
socket.setdefaulttimeout(77)
locale.setlocale(locale.LC_ALL, "C.UTF-8")
os.umask(0o027)
gc.set_threshold(1234)
tempfile.tempdir = "/var/tmp"
csv.field_size_limit(999)
csv.register_dialect("pipes", delimiter="|")
for extension, kind in {".one": "text/one", ".two": "text/two"}.items():
    mimetypes.add_type(kind, extension)
builtins.ANSWER = 42
sys.modules["virtual"] = types.ModuleType("virtual")
sys.modules["virtual"].value = 1
mock.patch("getpass.getuser", return_value="patched").start()
real_ctime = time.ctime
time.ctime = lambda seconds: real_ctime(seconds)[-4:]
json.JSONEncoder.default = lambda self, value: str(value)


class Point:
    pass


def late(*_):
    raise TimeoutError("late")


def set_up(prefix):
    address = f"urn:{prefix}"
    ElementTree.register_namespace(prefix, address)
    sqlite3.register_adapter(Point, lambda point: "a point")


set_up("shop")
codecs.register_error("star", lambda error: ("*", error.end))
signal.signal(signal.SIGALRM, late)


def settings():
    limits = sys.getrecursionlimit(), sys.get_int_max_str_digits(), socket.getdefaulttimeout(), gc.get_threshold()[0]
    process = locale.setlocale(locale.LC_ALL), os.umask(0o027), tempfile.gettempdir(), csv.field_size_limit()
    return str(decimal.Decimal(1) / 3), limits, process


def registrations():
    database = sqlite3.connect(":memory:")
    stored = database.execute("select ?", [Point()]).fetchone()
    database.close()
    texts = ElementTree.tostring(ElementTree.Element("{urn:shop}a")), "é".encode("ascii", "star")
    return csv.get_dialect("pipes").delimiter, mimetypes.guess_type("a.two"), stored, texts


def patches():
    import getpass

    import virtual

    dumped = json.dumps(datetime.date(2000, 1, 2))
    return builtins.ANSWER, virtual.value, getpass.getuser(), time.ctime(10**9), dumped


if __name__ == "__main__":
    with Pool(1) as pool:
        for function in (settings, registrations, patches):
            print(pool.submit(function).result())
        print(repr(pool.submit(signal.raise_signal, signal.SIGALRM).exception()))
