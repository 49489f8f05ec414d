"""The environment file of an archive."""

from pathlib import Path

import pytest

from zcluster.admin.archive.place import given_variables
from zcluster.errors import InvalidInput


def test_an_archive_expands_its_variables_and_needs_no_others(tmp_path: Path) -> None:
    (tmp_path / "env").write_text("KEY=k\nOTHER=${NOT_SET}\nAWS_ACCESS_KEY_ID=${KEY}\n")
    assert given_variables(str(tmp_path / "env"))["AWS_ACCESS_KEY_ID"] == "k"
    (tmp_path / "env").write_text("OTHER=${NOT_SET}\nAWS_ACCESS_KEY_ID=${OTHER}\n")
    with pytest.raises(InvalidInput, match="line 2"):
        given_variables(str(tmp_path / "env"))
