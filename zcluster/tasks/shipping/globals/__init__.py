"""Keep the program's globals current in its runners.

The docstring of `shipping` follows one change through these files.

in the client    variables     pickle each global as a definition, and again when it has changed
                 changes       detect changes quickly; `pages` does it for large buffers
                 reach         which globals a function can access
                 references    which globals and scattered values a pickle refers to
                 exports       globals whose values the runner can import
                 aliases       objects that several globals contain, and globals that hold each other
                 untracked     keep the globals as they were at one moment
                 lifetimes     which objects of those frozen globals the program may drop while the pool is open
in a runner      binding       put the values into the runner's modules
                 merging       combine the program's change of an object with the runner's own
in both          inherited     what a runner that is a fork of the program already has
                 contents      the mutable objects inside a value
                 tensors       the state of PyTorch's models and tensors
"""
