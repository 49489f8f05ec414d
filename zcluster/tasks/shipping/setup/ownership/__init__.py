"""Decide which data of the program's modules follows the program, and which belongs to each process.

    def note(line): _lines.append(line)       tasks append to `_lines`, so each process keeps its own
    def price(n): return n * RATE             tasks only read `RATE`, so it follows the program

Data *follows the program* if the program's changes to it are sent to the runners. The table in `rules` decides which
data does. The rules apply only to data that the program changes while a pool is open, so for most programs no source
code is read at all. If the search of the source misses a task's write, the data follows the program, without a notice.
`data_flow` lists the writes that the search misses. `tables` says when a change to a long list, dictionary or set is
detected.

For data that belongs to each process, all clients that are open at the same time give their runners and actors the same
initial value. An executor with a private cluster has its own initial value. As long as the submitted tasks only read
the data, it follows the program. That ends when a task that writes the data is submitted.

If the program and a task both change data that follows the program, later tasks see both changes, provided that the
script names the data or there is an initializer. With an initializer, the task's change wins where the two changes
conflict. If neither condition holds, later tasks see the program's version, with two exceptions. Fields that tasks
assign, such as a model that they load, stay until the program changes a field that they may depend on. A random
generator continues from the runner's state, unless the program has used or seeded its own copy of the generator.

    holding     withhold the program's changes to per-process data from the runners, and give the notice
    rules       decide who owns a value, from the code that writes it and the code that names it
    writers     who writes the data: the submitted code, or the rest of the program
    outside     the names that the script, a notebook's cells and tests use
    data_flow   find the writes of some code, from its source
    places      the live objects that an expression refers to, found without running any of their code
    library_objects   send what own code assigns inside a library's object
    tables      compare a long list, dictionary or set only occasionally
"""
