"""A file that the top of the script has opened for appending is never silently replaced by a copy."""

# refused in default: fork

from pools import Pool

journal = open("journal", "a", buffering=1)  # noqa: SIM115


def note(number):
    print(number, file=journal)


if __name__ == "__main__":
    with Pool(2) as pool:
        list(pool.map(note, range(4)))
    with open("journal") as file:
        print(sorted(file))
