"""The engine of both ports: the standard library starts the workers, and one thread of the program talks to them.

    put --> waiting --the engine's thread--> a block of shared memory, and a token in one socket --> a free worker
    finish <--------- the same thread ------ the worker's ring in shared memory <----------------------'

    wire      the tokens, the shared memory, and the pickles
    worker    a worker's loop
    engine    the program's side

The program sends many tokens with one system call, and collects many outcomes at once. But each worker takes only one
token at a time, so calls begin in the order of the standard pools, and can wait for each other exactly as they can
there. No call runs twice, because the kernel gives each token to one reader. A killed worker holds no lock.

A whole program may cost little more than on a standard pool. So this package imports hardly anything, not even
`typing`, `zcluster.errors` or `zcluster.host.platform`, until an error or a trace needs it.
"""
