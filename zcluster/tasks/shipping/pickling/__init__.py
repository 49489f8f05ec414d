"""Pickle what the receiver cannot import: the script's functions and classes, and objects that `pickle` refuses.

This package converts single values. It does not know which of them have changed, or have been sent before.

    pickler                  the sending side: writes functions, classes and references to globals
    rebuild                  the receiving side: the functions that these pickles call
    links                    the objects that a loaded pickle shares with others
    caches                   count the program's calls of `cache_clear`
    modules                  which modules are sent by value, and their names across processes
    bytecode                 the names that a code object uses
    classes                  take a class apart, and build it again
    special_types            reducers for objects of the standard library and msgspec
    lazy_imports             the lazy imports of Python 3.15, which are sent as statements
    arrays                   reducers for NumPy arrays
    generators               whether a random generator is seeded; the reducer for a library's shared generator
    markers                  objects that a library holds, and may compare with `is`
    multiprocessing          reducers for locks, queues and connections, which stay shared with the program
    mocks                    copies of the objects of `unittest.mock`
    reducers                 the dispatch tables, with the reducers that the program has registered
    plain                    pickling with the standard pickler, which is tried first because it is faster
    standard                 pickling by the rules of `multiprocessing` alone, for `import_script`
    futures                  futures among a call's arguments, as placeholders that their results replace
    placeholders             stand-ins for values that cannot be sent
    value_types              which values are immutable, and which have an identity
    cloudpickle_internals    every use of cloudpickle's private names
"""
