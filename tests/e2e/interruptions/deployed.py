"""The user code of the interruption tests. Each function notes its token in a file, which shows how often it ran."""

import zcluster


def note(path, token):
    with open(path, "a") as file:
        file.write(f"{token}\n")
    return token


def count_up():
    number = 0
    while True:
        yield number
        number += 1


class Clerk:
    def note(self, path, token):
        return note(path, token)

    def count_up(self):
        yield from count_up()


@zcluster.service
class Desk:
    def note(self, path, token):
        return note(path, token)


@zcluster.job
def echo(token):
    return token


class Ledger:
    def __init__(self):
        self.count = 0
        self.last = None

    def add(self, token):
        self.count += 1
        self.last = token
        return token, self.count
