"""A module that the top of the script has connected to a database is connected in its tasks."""
# refused in default: mp_context=multiprocessing.get_context("fork")

from pools import Pool, write_module

write_module(
    "store.py",
    """
    import sqlite3
    connection = None
    def connect(path):
        global connection
        connection = sqlite3.connect(path, check_same_thread=False)
    def is_connected(): return connection is not None
    """,
)
import store  # noqa: E402

store.connect(":memory:")

if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(store.is_connected).result())
