"""A second pool starts from the program's present data, and the first one's workers keep their own."""

# cluster: private
# modes: fork default forked

from pools import Pool, write_module

write_module(
    "pile.py",
    """
    _items = []

    def push(item):
        _items.append(item)
        return list(_items)
    """,
)

if __name__ == "__main__":
    import pile

    with Pool(1) as first:
        print(first.submit(pile.push, "first").result())
        pile.push("program")
        with Pool(1) as second:
            print(second.submit(pile.push, "second").result())
            print(first.submit(pile.push, "first again").result())
