"""Tasks see what the top of the script did to an installed library, whatever its functions are called."""

import sys
import warnings

from pools import Pool, write_module

write_module(
    "site-packages/gadgets.py",
    """
    kinds, hooks, mode = {}, [], "slow"
    class Gadget:
        def __init_subclass__(cls, kind): kinds[kind] = cls
    class Codecs:
        known = {}
        @classmethod
        def learn(cls, name): cls.known[name] = True
    class Options:
        level = 1
        def choose(self, level): self.level = level
    options = Options()
    def hurry(): _switch("fast")
    def _switch(name):
        global mode
        mode = name
    def hook(function, into=hooks):
        hooks.append(function)
        return function
    def run_hooks(found=hooks): return [function() for function in found]
    """,
)
sys.path.append("site-packages")
import gadgets  # noqa: E402


class Lamp(gadgets.Gadget, kind="lamp"):
    pass


class Outdated(UserWarning):
    pass


@gadgets.hook
def greet():
    return "hello"


gadgets.hurry()
gadgets.Codecs.learn("morse")
gadgets.options.choose(3)
warnings.simplefilter("error", Outdated)


def look():
    try:
        warnings.warn("old", Outdated, stacklevel=1)
    except Outdated:
        return list(gadgets.kinds), gadgets.run_hooks(), gadgets.mode, gadgets.Codecs.known, gadgets.options.level


if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(look).result())
