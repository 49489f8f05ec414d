"""A removed log is created again, unless its descriptor was redirected or another cluster has taken the directory."""

import os

import pytest

from zcluster.system.log_streams import OpenLog


@pytest.fixture
def path(tmp_path):
    (tmp_path / "cluster" / "logs").mkdir(parents=True)
    return tmp_path / "cluster" / "logs" / "n1.log"


def test_a_removed_log_is_created_with_its_mode(path):
    path.touch(0o600)
    with path.open("a") as file:
        log = OpenLog(path, (file.fileno(),))
        path.unlink()
        log.reopen_if_moved()
        file.write("line")
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("line", 0o600)


def test_another_cluster_in_the_same_place_gets_nothing(path, tmp_path):
    with path.open("a") as file:
        log = OpenLog(path, (file.fileno(),))
        (tmp_path / "cluster").rename(tmp_path / "moved")
        path.parent.mkdir(parents=True)
        log.reopen_if_moved()
    assert not path.exists()


def test_a_redirected_descriptor_is_left_alone(path, tmp_path):
    with path.open("a") as file, (tmp_path / "other").open("w") as other:
        log = OpenLog(path, (file.fileno(),))
        os.dup2(other.fileno(), file.fileno())
        path.unlink()
        log.reopen_if_moved()
        file.write("line")
    assert (tmp_path / "other").read_text() == "line"
