"""A task has the current settings of the libraries that it uses, wherever the program has set them."""

import textwrap

from tests.integration.tasks.scripts import script


def test_settings_apply_inside_their_block_only(tmp_path):
    script(
        tmp_path,
        """
        import pandas
        from django.conf import settings
        from django.test import override_settings
        def look(): return settings.RATE, pandas.get_option("display.precision")
        if __name__ == "__main__":
            settings.configure(RATE=1)
            for block in (override_settings(RATE=2), pandas.option_context("display.precision", 2)):
                with block: assert run(look) == look() != (1, 6)
                assert run(look) == (1, 6)
        """,
    )


def test_task_has_the_options_of_jax(tmp_path):
    script(
        tmp_path,
        """
        import jax
        def look(array):
            made = jax.numpy.ones(1)
            return str((array + 1).dtype), str(made.dtype), made.device.id, jax.config.jax_numpy_rank_promotion
        if __name__ == "__main__":
            jax.config.update("jax_num_cpu_devices", 2)  # which JAX refuses after its first computation
            jax.config.update("jax_enable_x64", True)
            array = jax.numpy.asarray([123_456_789.0])
            assert run(look, array) == ("float64", "float64", 0, "allow")
            with jax.numpy_rank_promotion("raise"), jax.default_device(jax.devices()[1]):
                assert run(look, array) == ("float64", "float64", 1, "raise")
            jax.config.update("jax_enable_x64", False)
            assert run(look, jax.numpy.ones(1)) == ("float32", "float32", 0, "allow")
        """,
    )


def test_a_module_may_configure_django_and_keep_queries_that_have_not_run(tmp_path):
    module = """
        import django
        from django.conf import settings
        from django.db import connection, models
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
        settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["store"])
        django.setup()
        class Item(models.Model):
            class Meta: app_label = "store"
        class Stock:
            def __init__(self): self.items = Item.objects.all()
        stock, views = Stock(), {"all": Item.objects.all(), "page": 1}
        def count(): return stock.items.count(), views["all"].count(), views["page"]
        def narrow(): stock.items = Item.objects.filter(id=1)
        def add(): Item.objects.create(); views["page"] += 1
    """
    (tmp_path / "store.py").touch()
    (tmp_path / "shop.py").write_text(textwrap.dedent(module))
    script(
        tmp_path,
        """
        import shop
        if __name__ == "__main__":
            with shop.connection.schema_editor() as editor: editor.create_model(shop.Item)
            for number in range(3):
                assert run(shop.count) == shop.count() == (number, number, number + 1)
                shop.add()
            shop.narrow()
            assert run(shop.count) == shop.count() == (1, 3, 4)
        """,
    )
