"""No modules import each other in a circle. The import contracts add only the order of the layers."""

import copy
import graphlib
import re

import grimp
import pytest


@pytest.fixture(scope="module")
def imports():
    return grimp.build_graph("zcluster", exclude_type_checking_imports=False, cache_dir=None)


@pytest.mark.parametrize("package", ["zcluster.client", "zcluster.tasks", "zcluster.machines", "zcluster.checker"])
def test_package_has_no_import_circle(imports, package):
    """In these packages, imports for type checkers count too."""
    modules = {package, *imports.find_descendants(package)}
    edges = {module: imports.find_modules_directly_imported_by(module) & modules for module in modules}
    assert set(graphlib.TopologicalSorter(edges).static_order()) == modules


def test_only_public_properties_name_a_class_through_the_top_package(imports):
    """They return the client, which is in a higher layer. All other code below it uses `client.interface`."""
    found = {
        module
        for module in imports.find_modules_that_directly_import("zcluster")
        for line in imports.get_import_details(importer=module, imported="zcluster")
        if re.match(r"from zcluster import .*\b[A-Z]", line["line_contents"])
    }
    assert found == {"zcluster.jobs.workflow.run", "zcluster.streams.groups.blocking"}


def test_no_circle_has_more_than_five_files_if_annotations_count(imports):
    """The top package imports each public name for type checkers, so circles through it do not count."""
    graph = copy.deepcopy(imports)
    graph.remove_module("zcluster")
    edges = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    reached = {module: reached_from(module, edges) for module in edges}
    circles = {frozenset(other for other in reached[module] if module in reached[other]) for module in edges}
    assert [sorted(circle) for circle in circles if len(circle) > 5] == []


def reached_from(module, edges):
    reached, last = set(), {module}
    while last:
        last = set().union(*(edges[each] for each in last)) - reached
        reached |= last
    return reached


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
