"""Follow the settings of a running cluster, which `zcluster config set` changes in its `cluster.json`."""

import os

import msgspec

from zcluster.config import ClusterSpec, load_spec, make_settings
from zcluster.errors import Error


class SettingsWatch:
    """Reads a cluster's description again when the file has changed. Otherwise a look costs one `stat`.

    Attributes:
        spec: The description that had the last valid settings.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        self.spec = spec
        self._path = os.path.join(spec.directory, "cluster.json")
        self._seen: tuple[int, int, int] | None = None

    def refresh(self) -> bool:
        """Look at the file, and return whether the settings have changed.

        Raises:
            Error: The new file is damaged, or a setting is invalid. It is not read again until it changes.
            OSError: The file cannot be read. The next call tries again.
        """
        info = os.stat(self._path)
        seen = (info.st_ino, info.st_mtime_ns, info.st_size)
        if seen == self._seen:
            return False
        try:
            changed = self._read()
        except Error:
            self._seen = seen
            raise
        self._seen = seen  # only now: another thread must not skip the file while this one reads it
        return changed

    def _read(self) -> bool:
        """Load the file, and return whether it has new settings for this cluster. If so, validate and keep them."""
        fresh = load_spec(self.spec.directory)
        if fresh.cluster_id != self.spec.cluster_id or fresh.settings == self.spec.settings:
            return False
        make_settings(**msgspec.structs.asdict(fresh.settings))
        self.spec = fresh
        return True
