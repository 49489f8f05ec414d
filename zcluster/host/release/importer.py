"""The format of a snapshot of zcluster's sources, and importing from one.

    | this module's source | the other sources | index: marshal of (directory, {path: (start, end)}) | its start u64 |

A child process runs this module's source before it has any other, so it may import only the standard library.
"""

from __future__ import annotations

import marshal
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from io import BytesIO

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this module
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from mmap import mmap
    from types import CodeType

OWN_PATH = "host/release/importer.py"
PATH_OPTION = "zcluster_path"
"""An option after -X that holds an import path; see `starting.interpreter_options`."""
_TRAILER_BYTES = 8


def pack(directory: str, paths: list[str], read: Callable[[str], bytes]) -> bytes:
    """Return the snapshot of the package in `directory`, given the paths of its sources within it."""
    data = BytesIO()  # the only copy: touching new memory takes longer than reading the files
    spans = {}
    end = 0
    for path in sorted(paths, key=lambda path: (path != OWN_PATH, path)):
        start = end
        end += data.write(read(f"{directory}/{path}"))
        spans[path] = (start, end)
    index = marshal.dumps((directory, spans), 2)  # later formats give equal values different bytes
    data.write(index + end.to_bytes(_TRAILER_BYTES, "little"))
    return data.getvalue()


class Snapshot:
    """The sources of one release, as an entry of `sys.meta_path`.

    Attributes:
        file: the descriptor of a file that holds `data` and its status, if this process has such a file.
    """

    is_zcluster_snapshot = True  # in a child, this class belongs to `__main__`, so `isinstance` would not find it

    def __init__(self, data: bytes | mmap) -> None:
        self.data = data
        self.file: tuple[int, os.stat_result] | None = None
        index_start = int.from_bytes(data[-_TRAILER_BYTES:], "little")
        index = marshal.loads(data[index_start:-_TRAILER_BYTES])
        self.directory: str = index[0]
        self._spans: dict[str, tuple[int, int]] = index[1]

    def install(self) -> None:
        """Import zcluster from this snapshot from now on. Hooks such as pytest's keep their precedence."""
        for position, finder in enumerate(sys.meta_path):
            if finder is PathFinder or hasattr(finder, "is_zcluster_snapshot"):
                sys.meta_path.insert(position, self)
                return
        sys.meta_path.insert(0, self)

    def source(self, path: str) -> bytes:
        """Return the content of a file, given its path within the package."""
        start, end = self._spans[path]
        return self.data[start:end]

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        """Find a module of zcluster.

        Raises:
            ModuleNotFoundError: If only the installed release has it.
        """
        if name == "zcluster":
            stem = self.directory
        elif name.startswith("zcluster.") and path and f"{path[0]}/".startswith(f"{self.directory}/"):
            stem = f"{path[0]}/{name.rpartition('.')[2]}"
        else:
            return None
        for file in (f"{stem}/__init__.py", f"{stem}.py"):
            relative = file.removeprefix(f"{self.directory}/")
            if relative in self._spans:
                from importlib.util import spec_from_file_location

                return spec_from_file_location(name, file, loader=_Loader(name, file, self, relative))
        if PathFinder.find_spec(name, path) is None:
            return None
        raise ModuleNotFoundError(f"No module named {name!r} in the release that this process runs", name=name)


class _Loader(SourceFileLoader):
    """Loads the installed file, for the sake of its bytecode, as long as it equals the snapshot's source."""

    def __init__(self, name: str, file: str, snapshot: Snapshot, relative: str) -> None:
        super().__init__(name, file)
        self._snapshot = snapshot
        self._relative = relative

    def get_code(self, fullname: str) -> CodeType | None:
        source = self._snapshot.source(self._relative)
        try:
            code = super().get_code(fullname)
            if self.get_data(self.path) == source:  # compared afterwards, because an installer may be at work
                return code
        except OSError, EOFError, SyntaxError, ValueError:
            pass  # the file has been removed, or is being written
        return compile(source, self.path, "exec", dont_inherit=True)


def map_file(descriptor: int) -> mmap:
    """Map a snapshot's file. All processes share its pages, and it survives code that closes every descriptor."""
    import mmap

    return mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)


def _run_child(descriptor: int, option: str, target: str, arguments: list[str]) -> None:
    """Do what `python -m TARGET` or `python -c TARGET` does, with the snapshot in an inherited file."""
    os.set_inheritable(descriptor, False)
    snapshot = Snapshot(map_file(descriptor))
    snapshot.file = (descriptor, os.fstat(descriptor))
    snapshot.install()
    if isinstance(path := sys._xoptions.get(PATH_OPTION), str):
        standard = [entry for entry in sys.path if not entry.endswith("-packages")]  # no user's file may hide these
        sys.path[:] = dict.fromkeys([*standard, *path.split(os.pathsep), *sys.path])
    sys.argv[:] = [option, *arguments]
    if option == "-m":
        import runpy

        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        exec(target, {"__name__": "__main__"})


if __name__ == "__main__":
    _run_child(int(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4:])
