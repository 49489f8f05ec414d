"""A task has the settings of the standard library that its program has. The oracle is the same call in the program."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

PROGRAM = """
import calendar, copy, copyreg, email.charset, email.mime.text, gettext, os, pickle, reprlib, shutil, ssl, tarfile
import tempfile, threading, urllib.parse, urllib.request, warnings, xml.dom, xml.sax, zoneinfo
import xml.etree.ElementTree as tree
from fractions import Fraction

class Loud(Warning): pass
class Echo(urllib.request.BaseHandler):
    def echo_open(self, request): return self.parent.addheaders
def attempt(function, *args):
    try: return function(*args)
    except Exception as error: return type(error).__name__
def assign(owner, name, value): setattr(owner, name, value)  # which the script's source does not give away
def unpack(file, directory): raise EOFError
def opener():
    made = urllib.request.build_opener(Echo, urllib.request.ProxyHandler({}))
    made.addheaders = [("User-agent", "shop")]
    return made
def stack_size():
    size = threading.stack_size()
    threading.stack_size(size)
    return size

CASES = [
    (lambda: calendar.setfirstweekday(6), lambda: calendar.monthcalendar(2024, 1)),
    (lambda: copyreg.add_extension("fractions", "Fraction", 240), lambda: pickle.dumps(Fraction)),
    (lambda: copyreg.pickle(Fraction, lambda one: (str, (one.numerator,))), lambda: pickle.dumps(Fraction(1, 2))),
    (lambda: email.charset.add_charset("utf-8", 1, 1), lambda: str(email.mime.text.MIMEText("a", "plain", "utf-8"))),
    (lambda: email.charset.add_alias("mine", "utf-8"), lambda: str(email.charset.Charset("mine"))),
    (lambda: email.charset.add_codec("big5", "cp950"), lambda: email.charset.Charset("big5").input_codec),
    (lambda: gettext.textdomain("shop"), lambda: gettext.textdomain()),
    (lambda: gettext.bindtextdomain("shop", "texts"), lambda: gettext.bindtextdomain("shop")),
    (lambda: assign(reprlib.aRepr, "maxlist", 1), lambda: reprlib.repr([1, 2])),
    (lambda: shutil.register_archive_format("mine", unpack), lambda: shutil.get_archive_formats()),
    (lambda: shutil.unregister_archive_format("zip"), lambda: shutil.get_archive_formats()),
    (lambda: shutil.register_unpack_format("a", [".a"], unpack), lambda: attempt(shutil.unpack_archive, "b.a")),
    (
        lambda: assign(ssl, "_create_default_https_context", ssl._create_unverified_context),
        lambda: ssl._create_default_https_context.__name__,
    ),
    (lambda: sys.setdlopenflags(os.RTLD_LAZY), lambda: sys.getdlopenflags()),
    (lambda: assign(tempfile, "tempdir", os.getcwd()), lambda: tempfile.gettempdir()),
    (lambda: urllib.parse.uses_relative.append("sip"), lambda: urllib.parse.uses_relative),
    (lambda: urllib.request.install_opener(opener()), lambda: attempt(urllib.request.urlopen, "echo:a")),
    (lambda: warnings.simplefilter("error", Loud), lambda: attempt(warnings.warn, Loud())),
    (lambda: warnings.simplefilter("ignore"), lambda: attempt(warnings.warn, Loud())),
    (lambda: xml.dom.registerDOMImplementation("a", int), lambda: attempt(xml.dom.getDOMImplementation, "a")),
    (lambda: tree.register_namespace("shop", "urn:a"), lambda: tree.tostring(tree.Element("{urn:a}b"))),
    (lambda: tree.register_namespace("shop", "urn:b"), lambda: tree.tostring(tree.Element("{urn:a}b"))),
    (lambda: xml.sax.default_parser_list.clear(), lambda: attempt(lambda: bool(xml.sax.make_parser()))),
    (lambda: zoneinfo.reset_tzpath(["/zones"]), lambda: zoneinfo.TZPATH),
]
if hasattr(tarfile, "data_filter"):
    CASES.append((
        lambda: assign(tarfile.TarFile, "extraction_filter", staticmethod(tarfile.data_filter)),
        lambda: tarfile.TarFile.__new__(tarfile.TarFile).extraction_filter is tarfile.data_filter,
    ))
"""


def test_a_task_follows_each_change(tmp_path: Path) -> None:
    text = """
for number, (change, look) in enumerate(CASES):
    before = copy.copy(look())
    assert run(look) == before, number
    change()
    assert run(look) == look() != before, (number, run(look), look())
threading.stack_size(abs(1 << 23))
assert run(stack_size) == stack_size() == 1 << 23
runner.close()
for number, (_, look) in enumerate(CASES):
    assert run(look) == look(), number
"""
    script(tmp_path, PROGRAM + text)


def test_defaults_make_a_runner_import_nothing(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        NAMES = "calendar email.charset ssl tarfile urllib.request xml.dom.domreg xml.etree.ElementTree xml.sax"
        NAMES += " gettext shutil tempfile zoneinfo"
        def loaded(): return sys.modules.keys() & NAMES.split()
        if __name__ == "__main__":
            before = loaded(), run(loaded)
            assert loaded() == before[0]
            runner.close()
            for name in NAMES.split(): __import__(name)
            __import__("tempfile").gettempdir()
            __import__("urllib.request").request.urlopen("data:,")
            runner.program.read_again()
            assert run(loaded) == before[1], run(loaded)
        """,
    )


@pytest.mark.medium
def test_a_runner_keeps_its_own_entries_and_an_earlier_task_its_settings(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import calendar, shutil, xml.etree.ElementTree as tree
        from zcluster.tasks.shipping.program import Program
        def prepare(prefix):
            tree.register_namespace(prefix, f"urn:{prefix}")
            shutil.register_unpack_format("a", [".a"], print)
        def look(): return [tree.tostring(tree.Element(f"{{urn:{name}}}x"))[1:2] for name in "ab"]
        runner.program = Program(initializer=prepare, initargs=("a",))
        if __name__ == "__main__":
            earlier = runner.submit(lambda: calendar.firstweekday())
            calendar.setfirstweekday(3)
            prepare("b")
            assert run(look) == [b"a", b"b"]
            tree.register_namespace("c", "urn:b")
            assert run(look) == [b"a", b"c"]
            assert (runner.call(*earlier), run(lambda: calendar.firstweekday())) == (0, 3)
        """,
    )
