"""Buffers, counters and lazily loaded fields of a module belong to each process, although the program uses them too."""

from pools import Pool, write_module

write_module(
    "ledger.py",
    """
import collections, os

_lines, _counts, _owner, _events = [], collections.Counter(), None, []

class Scorer:
    loads = 0

    def __init__(self):
        self.model, self.requests, self.__scores = None, 0, []

    def score(self, number):
        if self.model is None:
            self.model = {"weight": 2}
            type(self).loads += 1
        self.__scores.append(number)
        return len(self.__scores), self.loads

_scorer = Scorer()

def events():
    global _owner, _events
    if _owner != os.getpid():
        _owner, _events = os.getpid(), []
    return _events

def note(number):
    _lines.append(number)
    _counts["rows"] += 1
    _scorer.requests += 1
    events().append(number)

def work(number):
    global _lines
    [note(one) for one in (number, -number)]
    taken, _lines = _lines, []
    return taken, dict(_counts), _scorer.score(number), len(events())
""",
)

if __name__ == "__main__":
    import ledger

    with Pool(1) as pool:
        for number in range(4):
            print(pool.submit(ledger.work, number).result())
            ledger.note(100 + number)
