"""Tell from the state of a random generator whether it has a seed.

A spawned child makes its own objects, so a generator without a seed differs in each child. A copy does not.

    a library's shared generator, certainly without a seed     a runner uses the library's own: `reduce_shared`
    any other generator                                        is copied; `lacks_seed` tells when that needs a notice

So generators differ between processes, unless the script seeds its own generator, or seeds NumPy's above its `__main__`
guard. That includes a library's shared generator, such as that of Faker. A copied generator that seems to have no seed
gives a notice, unless its object has several generators or the script seeds something. The remedy is to seed it in each
task, or to make the object in an initializer.

Not here: a global that the script visibly makes without a seed. Each runner makes that anew (`globals.variables`).
"""

import functools
import importlib
import random
import sys
from collections.abc import Sequence
from typing import Any, Final

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.pickling import markers
from zcluster.tasks.shipping.pickling.plain import Evaluated

BLOCKS_MAX: Final = 200
"""How far back a seed is looked for. A block serves 312 calls of `random()`."""

# The Mersenne Twister of `random.Random`; see Modules/_randommodule.c of CPython.
_WORDS: Final = 624
_SHIFT: Final = 397
_MATRIX: Final = 0x9908B0DF
_TOP_BIT: Final = 1 << 31
_MODULUS: Final = 1 << 32


def is_generator(kind: type) -> bool:
    """Return whether this is a class of generators of `random` or NumPy whose state is pickled."""
    if issubclass(kind, random.Random):
        return kind.getstate is random.Random.getstate and kind.__reduce__ is random.Random.__reduce__
    return kind.__name__ in ("Generator", "RandomState") and str(kind.__module__).startswith("numpy.random")


def new_generator(generator: Any) -> Evaluated:
    """Return an object that unpickles as a new, unseeded random generator of the same type."""
    bits = getattr(generator, "bit_generator", None)  # NumPy's generators wrap one
    if bits is None:
        return Evaluated(type(generator))
    return Evaluated(type(generator), Evaluated(type(bits)))


def reduce_shared(generator: Any) -> Any:
    """Reduce a library's shared generator to a look-up if it has no seed. Return NotImplemented for any other."""
    name = _library_name(generator)
    if name is None or script.current().restores_state:
        return NotImplemented
    if isinstance(generator, random.Random):
        is_unseeded = _is_unused(generator) and not _comes_from_seed(generator)
    else:
        is_unseeded = _has_system_entropy(_bits_of(generator))
    if not is_unseeded:
        return NotImplemented
    # A library may make its generator on first use. The runner then finds none, and makes a new one.
    found = Evaluated(getattr, Evaluated(importlib.import_module, name.module), name.variable, None)
    by_type = Evaluated(dict, [(Evaluated(type, found), found)])
    return dict.get, (by_type, type(generator), new_generator(generator))


def lacks_seed(generator: Any) -> bool:
    """Return whether neither the generator's state nor the script shows a seed."""
    source = script.current()
    if source.seeds or source.restores_state:
        return False
    if isinstance(generator, random.Random):
        is_unsure = not _is_unused(generator)  # its seed may lie more than BLOCKS_MAX back
        if is_unsure and source.passes_seed:
            return False
        return not _comes_from_seed(generator)
    bits = _bits_of(generator)
    if not _has_system_entropy(bits) or not type(bits).__module__.startswith("numpy.random"):
        return False
    # A generator whose state was assigned, as by `jumped`, has an unrelated seed sequence. Draws keep the increment.
    first, current = type(bits)(bits.seed_seq).state["state"], bits.state["state"]
    return repr(first.get("inc", first)) == repr(current.get("inc", current))


def _library_name(generator: Any) -> GlobalName | None:
    """Return the name of the generator as an attribute of an installed module, or None."""
    for place in markers.index(len(sys.modules)).get(id(generator), ()):
        if len(place) == 2 and markers.held_at(place) is generator:
            return GlobalName(*place)
    return None


# -- NumPy -------------------------------------------------------------------------------------------------------------
def _bits_of(generator: Any) -> Any:
    """Return the bit generator of a `Generator` or `RandomState`. The latter shows it only to `pickle`."""
    return getattr(generator, "bit_generator", None) or next(iter(generator.__reduce__()[1]), None)


def _has_system_entropy(bits: Any) -> bool:
    """Return whether a bit generator began with 128 random bits. One that was spawned is meant for one task."""
    sequence = getattr(bits, "seed_seq", None)
    entropy = getattr(sequence, "entropy", None)
    if type(entropy) is not int or getattr(sequence, "spawn_key", None):
        return False
    return entropy.bit_length() in script.ENTROPY_BITS


# -- the Mersenne Twister ----------------------------------------------------------------------------------------------
def _is_unused(generator: random.Random) -> bool:
    """Return whether nothing was drawn since the generator was initialized, which sets the first word."""
    *words, position = generator.getstate()[1]
    return bool(words[0] == _TOP_BIT and position == _WORDS)


def _comes_from_seed(generator: random.Random) -> bool:
    """Return whether a seed has initialized the generator, at most BLOCKS_MAX blocks ago."""
    words = list(generator.getstate()[1][:_WORDS])
    if _is_unused(generator):
        return _has_short_key(words)
    for _ in range(BLOCKS_MAX):
        _undo_twist(words)
        if words[0] & _TOP_BIT and _has_short_key(words):
            return True
    return False


def _undo_twist(words: list[int]) -> None:
    """Turn a block into the one before it. Only the top bit of its first word is exact."""

    def joined(index: int) -> int:
        """Return the top bit of the earlier word at `index`, with the other bits of the word after it."""
        mixed = words[index] ^ words[(index + _SHIFT) % _WORDS]
        return (mixed ^ _MATRIX) << 1 | 1 if mixed & _TOP_BIT else mixed << 1

    for index in reversed(range(_WORDS)):
        words[index] = (joined(index) & _TOP_BIT) | (joined(index - 1) & ~_TOP_BIT)


def _has_short_key(words: Sequence[int]) -> bool:
    """Return whether `init_by_array` made this block from a key that it had to repeat.

    The key is the seed. Without a seed, it is 624 random words. This undoes the function's two passes.
    """
    start = _start_block()
    first_pass = {i: (words[i] + i) ^ (_folded(words[i - 1]) * 1566083941) for i in range(3, _WORDS)}
    key = [(first_pass[i] - (start[i] ^ _folded(first_pass[i - 1]) * 1664525)) % _MODULUS for i in range(4, _WORDS)]
    return len(key) - len(set(key)) > 4  # fewer repeats may be chance


@functools.cache
def _start_block() -> list[int]:
    """Return the block with which `init_by_array` begins."""
    words = [19650218]
    for index in range(1, _WORDS):
        words.append((1812433253 * _folded(words[-1]) + index) % _MODULUS)
    return words


def _folded(word: int) -> int:
    word %= _MODULUS
    return word ^ (word >> 30)
