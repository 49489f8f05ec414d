"""The room that text takes in an SVG plot.

The viewer chooses the font, so widths are upper bounds: those of DejaVu Sans, the widest of the usual system fonts.
"""

from typing import Final, NamedTuple

from zcluster.base.text.formatting import width as columns

_EMS: Final = {
    **dict.fromkeys("abcdeghknopqsuvxyz0123456789_$*?{}", 0.64),
    **dict.fromkeys("ijlIJ.,:;'|/· ", 0.34),
    **dict.fromkeys("frt()[]-!", 0.42),
    **dict.fromkeys("ABCDEFGHKLNOPQRSTUVXYZ", 0.79),
}
_OTHER_EMS: Final = 1.0
_BOLD_FACTOR: Final = 1.18


class Font(NamedTuple):
    size: float
    is_bold: bool = False

    def width(self, text: str) -> float:
        ems = sum(_EMS.get(character) or _OTHER_EMS * columns(character) for character in text)
        return ems * self.size * (_BOLD_FACTOR if self.is_bold else 1)

    def wrap(self, text: str, width_max: float) -> list[str]:
        """Break text into lines that fit: at spaces, and inside a word only if that is too long for a line.

        >>> Font(10).wrap("one two abcdefghijkl", 50)
        ['one two', 'abcdefgh', 'ijkl']
        """
        lines = []
        line = ""
        for character in text:
            line += character
            if self.width(line.rstrip()) <= width_max:
                continue
            complete, _, rest = line.rpartition(" ")
            if not complete:
                complete, rest = line[:-1], character
            lines.append(complete)
            line = rest
        return [*lines, line]
