"""Globals that hold each other arrive as they are in the program. tests/generated/tasks/sharing tries many more."""

from __future__ import annotations

import pytest

from tests.integration.tasks.scripts import check

pytestmark = pytest.mark.medium


def test_a_change_shows_through_each_global_that_holds_the_object(tmp_path):
    text = """
        import functools
        a = [1]
        c = [a]
        def look(): return c, c[0] is a
        for number in range(3):
            assert run(look) == look(), run(look)
            a.append(number)

        add = functools.partial(max, 5)
        steps = [*range(3000), add]
        assert run(lambda: add(1)) == 5
        plan = [steps]
        assert run(lambda: (add(7), plan[0][-1](1), len(plan[0]))) == (7, 5, 3001)

        class Button:
            def press(self): return self.handler == self.press, self.count
        button = Button()
        press = button.handler = button.press
        for button.count in (1, 2):
            assert run(lambda: press()) == (True, button.count)
    """
    check(tmp_path, text)


def test_an_equal_object_in_the_place_of_another_is_a_change(tmp_path):
    text = """
        class Light: pass
        red, green = Light(), Light()
        crossing = {"north": red}
        def may_go(): return crossing["north"] is green, crossing["north"] is red
        assert run(may_go) == (False, True)
        crossing["north"] = green
        assert run(may_go) == (True, False)
    """
    check(tmp_path, text)


def test_a_task_s_write_outlasts_the_changes_of_the_program_once(tmp_path):
    text = """
        import functools
        models = {"a": {"rate": 1}, "b": {"rate": 1}}
        log = []
        holders = [log], functools.partial(max, log)
        def load():
            for own in models.values(): own["loaded"] = True
            holders[0][0].append("task")
        del log
        run(load)
        for model in models.values():  # gives each model a name, and takes it again
            model["rate"] += 1
            assert run(lambda: (model, models))[0] == {"rate": 2, "loaded": True}
        assert run(lambda: models) == dict.fromkeys("ab", {"rate": 2, "loaded": True})
        holders[0][0].append("program")
        assert run(lambda: (holders[0][0], holders[1].args[0] is holders[0][0])) == (["task", "program"], True)
    """
    check(tmp_path, text)


def test_a_task_s_choice_among_globals_outlasts_another_change(tmp_path):
    text = """
        fast, slow = {"speed": 9}, {"speed": 1}
        state = {"mode": fast, "order": [fast, slow], "step": 0}
        def switch():
            state["mode"] = slow
            state["order"].reverse()
        run(switch)
        state["step"] += 1
        state["order"].append(0)
        assert run(lambda: state) == {"mode": slow, "order": [slow, fast, 0], "step": 1}, run(lambda: state)
    """
    check(tmp_path, text)


def test_a_task_that_assigns_a_name_changes_no_other_global(tmp_path):
    text = """
        limits = [1]
        rules = {"limits": limits}
        def reset():
            global limits
            limits = None
        assert run(lambda: rules) == rules
        run(reset)
        rules["version"] = 2
        assert run(lambda: (rules, limits)) == (rules, None)
    """
    check(tmp_path, text)


def test_attributes_of_a_module_share_their_objects(tmp_path):
    module = """
        class Node: pass
        nodes, weights = [], {}
        kinds = {"road": type("Road", (), {"speed": 50})}
        def add(weight):
            nodes.append(Node())
            weights[nodes[-1]] = weight
        def total(): return sum(weights[node] for node in nodes) * kinds["road"].speed
        def slow_down(): kinds["road"].speed -= 10
    """
    text = """
        import graph
        for weight in (1, 2, 3):
            graph.add(weight)
            assert run(graph.total) == graph.total()
            graph.slow_down()
            assert run(graph.total) == graph.total()
        first = graph.nodes[0]
        assert run(lambda: graph.weights[first]) == 1
    """
    check(tmp_path, text, graph=module)


def test_a_module_may_have_a_lambda_with_a_slice(tmp_path):
    check(tmp_path, "import texts; assert run(lambda: texts.tail('ab')) == 'b'", texts="tail = lambda text: text[1:]")


def test_an_imported_list_gets_each_item_once(tmp_path):
    text = """
        from orders import waiting
        run(lambda: waiting.append("task"))
        for number in range(2):
            waiting.append(number)
            assert run(lambda: waiting) == ["task", *range(number + 1)], run(lambda: waiting)
    """
    check(tmp_path, text, orders="waiting = []")


def test_a_class_that_fails_to_load_fails_only_its_users(tmp_path):
    text = """
        import os, zcluster
        def separator(): return os.sep
        class Unloadable:
            def __reduce__(self): return int, ("no number",)
        class Till:
            first, second = staticmethod(separator), Unloadable()
        try:
            run(lambda: Till())
        except zcluster.Unpicklable as error:
            assert "Till" in str(error)
        else:
            raise AssertionError("no error")
        assert run(separator) == os.sep
    """
    check(tmp_path, text)


def test_clearing_a_cache_clears_only_that_cache_of_the_runner(tmp_path):
    module = """
        import functools
        RATE = 1
        @functools.cache
        def tax(): return RATE
        class Shop:
            @staticmethod
            @functools.lru_cache(maxsize=4)
            def fee(): return RATE
    """
    text = """
        import functools, shop
        rate = 1
        @functools.cache
        def price(): return rate
        prices = [price]
        def look(): return prices[0](), shop.tax(), shop.Shop.fee()
        assert run(look) == (1, 1, 1)
        rate = shop.RATE = 2
        assert run(look) == (1, 1, 1)
        for count, cache in enumerate((price, shop.tax, shop.Shop.fee), 1):
            cache.cache_clear()
            assert run(look) == (2,) * count + (1,) * (3 - count)
        rate = 3
        price.cache_clear()
        assert run(price) == 3
    """
    check(tmp_path, text, shop=module)
