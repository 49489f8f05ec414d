"""What a running job can do: steps, waits and children, and their replay.

run           `Run`, a job's handle on itself; `direct` has that of a call without a job
journal       a run's reads and fenced writes
steps         one call of a step; `uncommitted` holds back steps until their SQL transaction commits
receiving     taking the values of `send`
children      storing a workflow's children, and `child_retries`
deadlines     keeping waits right across deploys; `parameters` does the same for arguments
branches      the order of events in an async workflow; `fallbacks` keeps its timeouts across retries
event_loop    the loop of a job's process; `stacks` describes where a job hung
failure_hooks `on_failure`
"""
