"""Tables that fit a terminal: a wide one is divided into several, which all begin with the names of the rows."""

from collections.abc import Collection, Sequence

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plain_table, width


def fitted_table(
    header: Sequence[str], rows: Sequence[Sequence[str]], columns: int, attached: Collection[str] = ()
) -> list[str]:
    """Format a table for a terminal that has so many `columns`, or in one piece if that is 0.

    A column whose title is in `attached` stays with the one before it. Names that leave no room are replaced by
    numbers, which are explained above the table.

    >>> fitted_table(["NAME", "p50", "p99"], [["raft", "1.5", "4.0"]], columns=10)
    ['NAME  p50', 'raft  1.5', '', 'NAME  p99', 'raft  4.0']
    """

    def piece(indexes: list[int]) -> list[str]:
        return plain_table([header[index] for index in indexes], [[row[index] for index in indexes] for row in rows])

    def fits(indexes: list[int]) -> bool:
        return not columns or max(map(width, piece(indexes))) <= columns

    groups: list[list[int]] = []
    for index, title in enumerate(header):
        if not groups or title not in attached:
            groups.append([])
        groups[-1].append(index)
    names, *others = groups
    lines = []
    if any(width(row[0]) > columns / 3 for row in rows) and not all(fits(names + group) for group in others):
        numbers: dict[str, str] = {}
        rows = [[numbers.setdefault(name, f"#{len(numbers) + 1}"), *cells] for name, *cells in rows]
        lines = [f"{number}: {escape(name)}" for name, number in numbers.items()]
    shown: list[int] = []
    for group in others:
        if shown and not fits(names + shown + group):
            lines += [*piece(names + shown), ""]
            shown = []
        shown += group
    return lines + piece(names + shown)
