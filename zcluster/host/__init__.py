"""The kernel, and the interpreter of a user's program.

Each package imports only those listed above it:

    guest/      living in a user's process, whose tests may replace parts of the interpreter
    primitives  the few system calls that a port needs, without the time to import the next package
    platform/   the system calls that differ by kernel, and the clock
    release/    keeping a process on the release that it started with, and the former names of modules
"""
