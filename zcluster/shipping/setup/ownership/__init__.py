"""Decide which data of the program's modules follows the program, and which belongs to each process.

    def note(line): _lines.append(line)       tasks append to `_lines`, so each process keeps its own
    def price(n): return n * RATE             tasks only read `RATE`, so it follows the program

The table in `rules` decides. It applies only to data that the program changes while a pool is open, so most programs
have no source read at all. What the search does not see follows the program, without a notice; `data_flow` lists that.
`tables` says when a change of a long table is found.

Clients that are open at the same time share the value that runners start from, and so do their actors. An executor with
a private cluster has its own. A task that only reads the data follows the program until a task that writes it is
submitted.

If the program and a task both change data that follows the program, later tasks see both changes, provided that the
script names the data or there is an initializer. With an initializer, the task's change wins where they collide.
Otherwise later tasks see the program's version, with two exceptions. Fields that tasks assign, such as a model that
they load, stay until the program changes a field that they may depend on. A random generator goes on from the runner's
state, unless the program has used or seeded its own.

    holding     keep the program's changes of such data out of a module's slots, and give the notice
    rules       the rules: whose is this value, given who writes and who names it?
    writers     the submitted code, and the rest of the program
    outside     the names that the script, a notebook's cells and tests use
    data_flow   find the writes of some code, from its source
    places      what an expression stands for among the live objects; reading them runs none of their code
    tables      compare a long table only now and then
"""
