"""The initializer's state survives when the program changes its own copies."""

import types

from pools import Pool, write_module

write_module("cache.py", "entries = {'calls': 0}\nsession = None")
import cache  # noqa: E402

state = {"submitted": 0, "inner": {"count": 0}}
log = []
options = types.SimpleNamespace(round=0)
connection = None


class Config:
    model = None
    round = 0


def prepare():
    global connection
    state["model"] = state["inner"]["model"] = options.model = Config.model = "loaded"
    cache.entries["model"] = cache.session = connection = "the worker's"
    log.append("prepared")


def look():
    in_globals = state.get("model"), state["inner"].get("model"), getattr(options, "model", None), log[:1]
    return in_globals, Config.model, connection, cache.entries.get("model"), cache.session


if __name__ == "__main__":
    with Pool(1, initializer=prepare) as pool:
        for number in range(1, 4):
            print(pool.submit(look).result())
            state["submitted"] = state["inner"]["count"] = options.round = Config.round = number
            cache.entries["calls"] = number
            cache.session = connection = f"the program's {number}"
            log.append(number)
