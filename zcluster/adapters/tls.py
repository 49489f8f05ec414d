"""The files for TLS that the options `ca`, `cert` and `key` of an address name."""

import os
import ssl
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path


def tls_context(files: Mapping[str, str], *, allows_weak: bool = False) -> ssl.SSLContext:
    """Load the files that these options name. Raise OSError if one is unusable."""
    paths = {name: os.path.expanduser(path) for name, path in files.items()}
    context = ssl.create_default_context(cafile=paths.get("ca"))
    if allows_weak:
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
    if "cert" in paths:
        context.load_cert_chain(paths["cert"], paths["key"])
    return context


class TlsFiles:
    """The latest usable version of the files, which may be renewed while a program runs.

    Args:
        allows_weak: `context` only checks that the files fit together, and gRPC judges their strength by its own
            rules. Never connect with such a context.

    Attributes:
        contents: The bytes of each file, by option.

    Raises:
        OSError: A file is unusable at the start.
    """

    def __init__(self, files: Mapping[str, str], *, allows_weak: bool = False) -> None:
        self._files = files
        self._allows_weak = allows_weak
        self.contents = self._read()
        self.context = tls_context(files, allows_weak=allows_weak)

    def _read(self) -> dict[str, bytes]:
        return {name: Path(os.path.expanduser(path)).read_bytes() for name, path in self._files.items()}

    def reload(self) -> None:
        """Read the files again. Keep the last version while one is missing, or the key does not fit the certificate."""
        with suppress(OSError):
            if (contents := self._read()) != self.contents:
                self.context = tls_context(self._files, allows_weak=self._allows_weak)
                self.contents = contents
