"""A task has the current settings of the libraries that it uses, wherever the program has set them."""

from tests.integration.tasks.test_program import script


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
