"""Map, shuffle, reduce: client code on the public task calls."""
