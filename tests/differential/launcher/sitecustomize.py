"""Import a pool's modules once, then fork for each run, before the interpreter has opened its script.

Each child returns from this module and runs `main.py` as any Python does. Without the variable this does nothing.
"""

import os


def serve(descriptor: int, modules: list[str]) -> None:
    """Answer each request with the child's process id and then its exit code. Returns only in a child."""
    import gc
    import json

    for module in modules:
        __import__(module)
    gc.freeze()
    with open(descriptor, "r+b", buffering=0) as harness:
        while line := harness.readline():
            if (pid := os.fork()) == 0:
                break
            harness.write(b"%d\n" % pid)
            harness.write(b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        else:
            os._exit(0)
    directory, variables, outputs = json.loads(line)
    os.setsid()
    os.chdir(directory)
    os.environ.update(variables)
    for stream, path in enumerate(outputs, 1):
        file = os.open(path, os.O_WRONLY | os.O_APPEND)
        os.dup2(file, stream)
        os.close(file)


if order := os.environ.pop("DIFFERENTIAL_LAUNCHER", "").split():
    try:
        serve(int(order[0]), order[1:])
    except BaseException:  # the harness was killed, for example; `site` would go on and run the script right here
        import traceback

        traceback.print_exc()
        os._exit(1)
