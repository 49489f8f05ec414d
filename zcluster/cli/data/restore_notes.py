"""The warnings and findings of `restore`, which a person reads at once and a script gets with --json."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, BinaryIO

from zcluster.base.text.escaping import escape, shell_line
from zcluster.base.text.formatting import plural
from zcluster.cli.data.backup import manifest_fields

if TYPE_CHECKING:
    from pathlib import Path

    from zcluster.admin.archive.history import Moment
    from zcluster.admin.restoring.restore import Findings
    from zcluster.cli.shared.app import App
    from zcluster.storage.backup_file import Manifest


class Notes:
    """Shows the warnings and findings of a restore, and keeps them for --json."""

    def __init__(self, app: App) -> None:
        self.history: str | None = None
        self.removed_tokens: list[str] = []
        self.trim_commands: list[str] = []
        self._warnings: list[str] = []
        self._app = app

    def warn(self, text: str) -> None:
        self._warnings.append(text)
        self._app.warn(text)

    def take(self, findings: Findings) -> None:
        app = self._app
        self.history, self.removed_tokens = findings.history, findings.tokens.removed
        for name in self.removed_tokens:
            app.say(escape(f"The token {name!r} was removed later, and stays removed."))
        for name, offsets in findings.overdue.items():
            command = f"{app.command} {shell_line('streams', 'trim', f'--before={offsets.stop}', '--', name)}"
            self.trim_commands.append(command)
            kept = f"Stream {name!r} keeps {plural(len(offsets), 'record')} past its max_age"
            app.say(f"{escape(kept)}, because the time since the backup does not count. To remove them:\n  {command}")
        if unchecked := findings.tokens.unchecked:
            names = ", ".join(map(repr, unchecked))
            self.warn(f"these tokens work in the new cluster, even if they were removed later: {names}")

    def fields(self, file: str, source: Path | BinaryIO | Moment, manifest: Manifest) -> dict[str, Any]:
        """Return the fields of --json that say what was read."""
        from zcluster.admin.archive.history import Moment, time_text

        restored = {**manifest_fields(file, manifest), "time": time_text(manifest.created_ms)}
        if isinstance(source, Moment):
            restored["file"] = source.address
        return {
            "restored": restored,
            "history": self.history,
            "warnings": self._warnings,
        }
