"""The TLS context for the options `ca`, `cert` and `key` of an address."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping


def tls_context(files: Mapping[str, str]) -> ssl.SSLContext:
    """Load the files that these options name. Raise OSError if one is unusable."""
    paths = {name: os.path.expanduser(path) for name, path in files.items()}
    context = ssl.create_default_context(cafile=paths.get("ca"))
    if "cert" in paths:
        context.load_cert_chain(paths["cert"], paths["key"])
    return context
