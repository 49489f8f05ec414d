"""The warnings and findings of `restore`, which a person reads at once and a script gets with --json."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, BinaryIO

from zcluster.cli.data.backup import manifest_fields
from zcluster.text.escaping import escape

if TYPE_CHECKING:
    from pathlib import Path

    from zcluster.admin.restoring.restore import Findings
    from zcluster.archive.history import Moment
    from zcluster.cli.shared.app import App
    from zcluster.storage.backup_file import Manifest


class Notes:
    """Shows the warnings and findings of a restore, and keeps them for --json."""

    def __init__(self, app: App) -> None:
        self.history: str | None = None
        self.ends_before_gap = False
        self.revived_tokens: list[str] = []
        self._warnings: list[str] = []
        self._app = app

    def warn(self, text: str) -> None:
        self._warnings.append(text)
        self._app.warn(text)

    def take(self, findings: Findings) -> None:
        self.history, self.ends_before_gap = findings.history, findings.ends_before_gap
        self.revived_tokens = findings.tokens.removed
        for name in findings.tokens.removed:
            command = f"{self._app.command} tokens remove {shlex.quote(name)}"
            self.warn(escape(f"the token {name!r} was removed later, and works again. To remove it: {command}"))
        if unchecked := findings.tokens.unchecked:
            names = ", ".join(map(repr, unchecked))
            self.warn(f"these tokens work in the new cluster, even if they were removed later: {names}")

    def fields(self, file: str, source: Path | BinaryIO | Moment, manifest: Manifest) -> dict[str, Any]:
        """Return the fields of --json that say what was read."""
        from zcluster.archive.history import Moment, time_text

        restored = {**manifest_fields(file, manifest), "time": time_text(manifest.created_ms)}
        if isinstance(source, Moment):
            restored["file"] = source.address
        return {
            "restored": restored,
            "history": self.history,
            "ends_before_gap": self.ends_before_gap,
            "warnings": self._warnings,
        }
