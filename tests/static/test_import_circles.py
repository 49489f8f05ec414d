"""No modules import each other in a circle. The import contracts add only the order of the layers."""

import graphlib

import grimp
import pytest


@pytest.fixture(scope="module")
def imports():
    return grimp.build_graph("zcluster", exclude_type_checking_imports=False, cache_dir=None)


@pytest.mark.parametrize(
    "package", ["zcluster.client", "zcluster.tasks", "zcluster.tasks.shipping", "zcluster.machines", "zcluster.checker"]
)
def test_package_has_no_import_circle(imports, package):
    """In these packages, imports for type checkers count too."""
    modules = {package, *imports.find_descendants(package)}
    edges = {module: imports.find_modules_directly_imported_by(module) & modules for module in modules}
    assert set(graphlib.TopologicalSorter(edges).static_order()) == modules


@pytest.fixture(scope="module")
def run_time_imports():
    """Imports inside functions count too."""
    return grimp.build_graph("zcluster", exclude_type_checking_imports=True, cache_dir=None)


def test_no_circle_exists_at_run_time(run_time_imports):
    modules = run_time_imports.modules
    edges = {module: run_time_imports.find_modules_directly_imported_by(module) for module in modules}
    assert set(graphlib.TopologicalSorter(edges).static_order()) == modules


def imports_among_children(graph, package):
    """Return which children of a package each child imports. A subpackage counts as one child."""
    child_of = {}
    for child in graph.find_children(package):
        child_of.update(dict.fromkeys([child, *graph.find_descendants(child)], child))
    edges = {child: set() for child in child_of.values()}
    for module, child in child_of.items():
        if module.endswith(".__main__"):  # an entry point puts a process together, and no module imports it
            continue
        imported = graph.find_modules_directly_imported_by(module) & child_of.keys()
        edges[child] |= {child_of[name] for name in imported} - {child}
    return edges


def test_no_circle_runs_through_a_subpackage(run_time_imports):
    # The top level has its own contract. `node.files` and `node.replica` need each other, as do the simulator's parts.
    exceptions = {"zcluster", "zcluster.node", "zcluster.sim"}
    for package in run_time_imports.modules - exceptions:
        edges = imports_among_children(run_time_imports, package)
        assert set(graphlib.TopologicalSorter(edges).static_order()) == edges.keys()
