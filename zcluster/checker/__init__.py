"""A linearizability checker for histories of key-value operations.

A history is *linearizable* if its operations can be put in one order that respects real time and explains every
response. `zcluster check`, `zcluster chaos`, the pytest plugin and the simulator all use this package:

    verdict = check_history(operations, timeout_s=60)       # zcluster.checker.verdict
    verdict.result                                          # linearizable, or not, or undecided at the time limit
    window_lines(verdict.window)                            # zcluster.checker.text: why not

An operation is `ok` (it took effect, with its recorded output), `fail` (it had no effect) or `unknown` (it may take
effect at any time after its call, or never). Every key is absent at the start.

Read the modules in this order:

    history     the Operation record, its file format, and the recorder
    verdict     the entry point: splits a history by key, runs a search on each part, and shrinks a failure
    prefixes    rewrites list, count and delete_prefix as transactions
    revisions   finds contradictions among revisions, without a search
    timeline    preprocesses the operations of one key
    linearize   the fast search, for one key
    joint       the general search, for keys that share transactions, and for increments without a response
    text, draw  a failure as text and as HTML

A failure is reported as a *window*: a small part of the history that no order explains.

The problem is NP-complete, so a check has a time limit and may end undecided; the check is fast if all written values
are distinct. The checker models the store's operations itself and shares no code with the store, so one bug cannot hide
in both.
"""
