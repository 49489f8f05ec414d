"""What happens in a running job: steps, waits and children, and their replay.

Begin with `run`, which has `Run`, a job's handle on itself. `direct` has that of a call without a job.

    journal         a run's reads and fenced writes
    steps           one call of a step; `uncommitted` holds back steps until their SQL transaction commits
    step_names      one name for one call; `digests` compares calls, and `unawaited` finds forgotten ones
    step_retries    trying a step again; `time_limits` ends a try
    waits           the waits that hold up the workflow; `aio` has the others, and `call_site` tells them apart
    receiving       taking the values of `send`
    children        storing a workflow's children; also `child_results` and `child_retries`
    compensations   `Run.undo`; `threads` keeps them from overtaking a step
    retiring        a process in which a saga's abandoned thread goes on takes no new job
    restarting      beginning again with an empty history
    deadlines       keeping waits right across deploys; `parameters` does the same for arguments
    branches        the order of events in an async workflow; `fallbacks` keeps its timeouts across retries

Any job may need `event_loop`, `failure_hooks`, `progress`, `rate`, `logs`, `output` (what it has printed), `spans`,
`stacks` (where it hung) and `outages` (failures that an absent server of shared data caused).
"""
