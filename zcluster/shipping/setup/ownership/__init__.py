"""Decide which data of the program's modules follows the program, and which belongs to each process.

    def note(line): _lines.append(line)       tasks append to `_lines`, so each process keeps its own
    def price(n): return n * RATE             tasks only read `RATE`, so it follows the program

docs/reference/task-state.md has the rules. They apply only to data that the program changes while a pool is open, so
most programs have no source read at all. What the search does not see follows the program.

    holding     keep the program's changes of such data out of a module's slots, and give the notice
    rules       the rules: whose is this value, given who writes and who names it?
    writers     the submitted code, and the rest of the program
    outside     the names that the script, a notebook's cells and tests use
    data_flow   find the writes of some code, from its source
    places      what an expression stands for among the live objects; reading them runs none of their code
    tables      compare a long table only now and then
"""
