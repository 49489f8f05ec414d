"""The import contracts of pyproject.toml overlook imports for type checkers. In these packages they count too."""

import graphlib

import grimp
import pytest


@pytest.fixture(scope="module")
def imports():
    return grimp.build_graph("zcluster", exclude_type_checking_imports=False, cache_dir=None)


@pytest.mark.parametrize(
    "package", ["zcluster.client", "zcluster.tasks", "zcluster.shipping", "zcluster.machines", "zcluster.checker"]
)
def test_package_has_no_import_circle(imports, package):
    modules = {package, *imports.find_descendants(package)}
    edges = {module: imports.find_modules_directly_imported_by(module) & modules for module in modules}
    assert set(graphlib.TopologicalSorter(edges).static_order()) == modules


def test_no_circle_exists_at_run_time():
    """Imports inside functions count too."""
    graph = grimp.build_graph("zcluster", exclude_type_checking_imports=True, cache_dir=None)
    edges = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert set(graphlib.TopologicalSorter(edges).static_order()) == graph.modules
