"""The file of deployments."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from zcluster.errors import InvalidInput
from zcluster.system import deployments
from zcluster.system.deployments import Deployment

SHOP = Deployment(module="shop.jobs", directory="/srv/shop", number=1, deployed_ms=1)


def test_deployments_follow_a_renamed_directory_but_not_a_copy(tmp_path: Path) -> None:
    (tmp_path / "original").mkdir()
    deployments.save(tmp_path / "original", [SHOP])
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    (tmp_path / "original").rename(tmp_path / "renamed")

    assert deployments.read(tmp_path / "renamed") == (SHOP,)
    with pytest.raises(InvalidInput, match=r"copy of the one to which shop\.jobs was deployed"):
        deployments.read(tmp_path / "copy")


@pytest.mark.parametrize("content", [b"", b"[]", b'{"inode": "\xff"}'])
def test_a_damaged_file_is_named(tmp_path: Path, content: bytes) -> None:
    (tmp_path / deployments.FILE).write_bytes(content)
    with pytest.raises(InvalidInput, match=r"deployments\.json cannot be read"):
        deployments.read(tmp_path)


def test_a_stored_choice_not_to_expand_is_repeated(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).parents[2] / "data/deployments-with-literal-env.json", tmp_path / deployments.FILE)
    (stored,) = deployments.read_inactive(tmp_path)
    assert stored.deploy_arguments()[-3:] == ("--env-file", "/srv/shop/.env", "--no-expand-env")


def test_select_refuses_a_module_that_is_not_deployed() -> None:
    assert deployments.select([SHOP], []) == deployments.select([SHOP], ["shop.jobs"]) == [SHOP]
    with pytest.raises(InvalidInput, match=r"deployed modules: shop\.jobs"):
        deployments.select([SHOP], ["shop.jobs", "shop"])


def test_a_copy_keeps_the_original_deployments_inactive_until_each_is_deployed_or_undeployed(tmp_path: Path) -> None:
    mail = Deployment(module="mail", directory="/srv/mail", number=2)
    (tmp_path / "original").mkdir()
    deployments.save(tmp_path / "original", [SHOP, mail])
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    assert deployments.read_inactive(tmp_path / "original") == ()
    assert deployments.read_inactive(copy) == (SHOP, mail)

    deployments.change(copy, (), [SHOP.module], [SHOP])
    assert (deployments.read(copy), deployments.read_inactive(copy)) == ((SHOP,), (mail,))
    deployments.change(copy, [SHOP], ["mail"])
    assert (deployments.read(copy), deployments.read_inactive(copy)) == ((SHOP,), ())
