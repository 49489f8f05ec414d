"""The tables of the manual that are generated from declarations in the source. `bin/docs tables` writes them.

A table stands between the lines `<!-- NAME -->` and `<!-- end -->` of its page. Each module here, except `markdown`,
has `TABLES`, which maps a page and a NAME to the function that returns the table. `tests/static/test_site.py` fails
if a page is stale. In a Python file, the two lines are comments.
"""

from __future__ import annotations

import importlib
import pkgutil
import re
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def all_tables() -> dict[tuple[str, str], Callable[[], str]]:
    modules = [importlib.import_module(f"{__name__}.{module.name}") for module in pkgutil.iter_modules(__path__)]
    return {place: make for module in modules for place, make in getattr(module, "TABLES", {}).items()}


def with_table(text: str, name: str, table: str) -> str:
    """Return a page's text with `table` in the block of that name."""
    block = re.compile(rf"^( *# |)<!-- {re.escape(name)} -->\n.*?^\1<!-- end -->", re.DOTALL | re.MULTILINE)
    changed, count = block.subn(lambda found: f"{found[1]}<!-- {name} -->\n\n{table}\n\n{found[1]}<!-- end -->", text)
    if count != 1:
        raise ValueError(f"the page needs exactly one block from <!-- {name} --> to <!-- end -->")
    return changed


def stale_pages(root: Path = ROOT) -> dict[str, str]:
    """Return the right text of each page whose tables differ from the declarations."""
    texts: dict[str, str] = {}
    for (page, name), make in all_tables().items():
        texts[page] = with_table(texts.get(page) or (root / page).read_text(), name, make())
    return {page: text for page, text in texts.items() if text != (root / page).read_text()}
