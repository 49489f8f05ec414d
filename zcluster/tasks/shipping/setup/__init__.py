"""Give a runner the state that the program has outside its script's globals.

A child of `multiprocessing` inherits this state, or gets it by running the top of the script again. A runner does
neither, so the program describes it. Most modules here have a half for the client and a half for the runner.

    preparation, applying  collect the first four parts below in the client, and apply them in order in a runner
      own_modules          the code of the program's own modules
      module_state         the attributes of modules, as a runner applies them
        module_reading     choosing those attributes in the program, and noticing their changes
        module_values      describing the value of each attribute
        module_reach       which attributes a call reaches, so that its submit must compare them
        module_lists       sending only the new items of a list
        module_parts       the fields of a value that a runner keeps
        ownership/         which attributes belong to each process, because tasks write them
      replay_plan, replay  the imports and configuring calls at the top of the script: choose them, repeat them
        top_level          what the top of the script did with modules, read from its source
        scope, writes      which values the arguments had when those calls ran
        excerpts           the source of the calls whose arguments or conditions are not known
        effects            what a library's function may change
      settings             settings of the interpreter and of well-known libraries
        registries         the standard library's adapters, dialects, formats and handlers
      refusals             libraries whose set-up has failed in a runner, and that tasks must not use
    environment            path, working directory, environment variables, arguments, warning filters
      logs, log_channel    the configuration of `logging`; records on their way back to the program's handlers
"""
