"""What happens in a running job: steps, waits and children, and their replay.

Begin with `run`, which has `Run`, a job's handle on itself. `direct` has the `Run` for a job function that is called
directly, outside any job.

    journal         a run's reads and fenced writes; `run_state` adds the parts that build on them
    steps           one call of a step; `uncommitted` holds back steps until their SQL transaction commits, and
                    `successes` records which call has stored a result
    step_names      ensures that a step's name identifies one call; `digests` compares calls, and `unawaited` finds
                    async steps that were never awaited
    caught          makes a retry repeat the failures that the workflow has caught
    step_retries    trying a step again; `time_limits` ends a try
    waits           the waits that block the whole workflow; `aio` has the waits that block only one branch, and
                    `call_site` detects whether the caller awaits the result. Both kinds wait for an `arrival`
    receiving       taking the values of `send`
    children        storing a workflow's children; also `child_results`, `child_retries`, `child_ends` and `fan_out`
    compensations   `Run.undo`; `threads` delays compensations while a cancelled step's thread is still running
    retiring        keeps new jobs out of a process in which an abandoned thread of a saga is still running
    restarting      beginning again with an empty history
    deadlines       preserving the deadlines of waits across deploys; `parameters` matches stored arguments to a
                    changed signature
    deploys         which code has run a workflow, and whether a failure is blamed on a deploy
    branches        the order of events in an async workflow; `fallbacks` makes a retry repeat earlier timeouts

Any job may need `event_loop`, `failure_hooks`, `progress`, `rate`, `logs`, `output` (what the job has printed),
`spans`, `stacks` (where the job hung) and `outages` (failures that occurred because a server with the job's shared data
was unavailable).
"""
