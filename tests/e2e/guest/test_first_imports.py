"""zcluster imports on first use, which may be in a test that fakes the clock or the files."""

import pytest

from tests.e2e.guest.fakes import FAKES


@pytest.mark.parametrize("library", FAKES)
@pytest.mark.parametrize(
    "before",
    [
        pytest.param("", id="package"),
        pytest.param("import zcluster; zcluster.connect().close()", id="features", marks=pytest.mark.deep),
    ],
)
@pytest.mark.medium(only=["package-patch.dict"], guide="limits.md")
def test_the_first_import_may_happen_under_a_fake(run_program, library, before):
    run_program(f"""
        {FAKES[library]}
        import features
        {before}

        with fake():
            from zcluster.coordination import Lock
            import zcluster

            client = zcluster.connect()
            features.use_all(client)
        with fake():
            features.use_store(client)
        features.use_all(client)
        client.close()

        import zcluster.coordination as imported_again

        assert imported_again.Lock is Lock
        with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
            client.kv.put("key", b"1")
    """)


def test_the_script_may_lack_a_module_spec_as_under_pdb(run_program):
    run_program("""
        del __spec__
        import zcluster

        assert zcluster.Executor.__name__ == "Executor"
    """)
