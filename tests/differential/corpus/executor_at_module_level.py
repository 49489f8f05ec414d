"""A worker that imports a module with an executor at its top starts no workers of its own."""

from pools import Pool, write_module

write_module(
    "web_app.py",
    """
    import psutil
    from pools import executor_class

    pool = executor_class()(3)

    def count_children():
        return sum("resource_tracker" not in str(child.cmdline()) for child in psutil.Process().children())
    """,
)


def import_and_count():
    import web_app

    return web_app.count_children()


if __name__ == "__main__":
    with Pool(2) as pool:
        print(pool.submit(import_and_count).result())
