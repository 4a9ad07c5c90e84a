"""Replaces a new interpreter with one that has done its imports already. See README.md.

It runs in each Python process that a test starts, so it also counts launches, and applies
metadata_guard.py and one_gpu.py.
"""

import os
import sys

_FORK_SERVER = "ftrain.launch.worker.fork_server"
_FLEET_COORDINATOR = "ftrain.launch.coordinator.fleet_coordinator"
# What each of ftrain's processes imports before it does anything.
_PROCESSES = {
    _FORK_SERVER: f"{_FORK_SERVER} ftrain.runtime.session ftrain.runtime.deepspeed"
    " ftrain.runtime.integrations.deepspeed.state ftrain.runtime.integrations.automatic"
    " ftrain.runtime.step.monitor.main_thread ftrain.runtime.step.monitor.step_counter rank_caches",
    "ftrain.launch.cli": "ftrain.launch.supervisor.start ftrain.launch.supervisor.job"
    " ftrain.launch.supervisor.fleet ftrain.configs.parser.compose"
    " launcher_caches encodings.idna",
    "ftrain.launch.agent": "ftrain.launch.agent.node_agent encodings.idna",
    "ftrain.launch.coordinator": "ftrain.launch.coordinator.job_coordinator",
    _FLEET_COORDINATOR: _FLEET_COORDINATOR,
    "ftrain.snapshot.manager": "ftrain.snapshot.manager numpy encodings.idna",
    "ftrain.recovery.injection": "ftrain.recovery.injection.injector",
    "ftrain.checkpoint.remote.worker": "ftrain.checkpoint.remote.worker",
}


def _imports_torch(command):
    try:
        with open(command[0], "rb") as script:
            lines = [line for line in script if line.startswith((b"import ", b"from torch"))]
    except OSError, IndexError:
        return False
    return any(b" torch" in line for line in lines)


def _layers(command):
    """The modules of each image on which the next one is built."""
    libraries = os.environ["WARM_START_LIBRARIES"].split(";")
    if command[:1] == ["-c"]:  # only the servers of forked_script.py and benchmarks/
        is_server = "from multiprocessing.forkserver import main" in command[1]
        preloads = "'pytest'" in command[1] or "'torch'" in command[1]
        return libraries if is_server and preloads else []
    if command and os.path.basename(command[0]) == "ftrain":
        command = ["-m", "ftrain.launch.cli"]
    if command and os.path.basename(command[0]) == "accelerate":
        return libraries
    if command[:1] != ["-m"]:
        return libraries if _imports_torch(command) else []
    if command[1] == "torch.distributed.run":
        return [libraries[0], command[1]]
    if command[1] == "torchtitan.train":
        return libraries
    own = [f"{_PROCESSES[command[1]]} message_caches"] if command[1] in _PROCESSES else []
    return [*libraries, *own] if command[1] == _FORK_SERVER else own


def _count_launch(command):
    """Count ``ftrain launch`` and torchrun for tier_costs.py, whichever program started them."""
    program, *arguments = (command[1:] if command[:1] == ["-m"] else command) or [""]
    program = os.path.basename(program)
    is_launch = program in ("torchrun", "torch.distributed.run") or (
        program in ("ftrain", "ftrain.launch.cli") and arguments[:1] == ["launch"]
    )
    # Without the variable, what the launch starts is not counted again, such as a fleet's groups.
    counter = is_launch and os.environ.pop("PYTEST_LAUNCH_COUNTER", None)
    if counter and arguments[1:] != ["--help"] and os.access(counter, os.W_OK):
        with open(counter, "ab") as file:
            file.write(b".")


def _start():
    command, options = sys.orig_argv[1:], []
    while command[:1] in (["-P"], ["-u"]):
        options.append(command.pop(0))
    _count_launch(command)
    if "TEST_SHARE_GPU" in os.environ:
        import one_gpu

        one_gpu.place_torchrun_rank()
    # With another path, a test may have replaced a module.
    same_path = os.environ.get("WARM_START_PATH") == os.environ.get("PYTHONPATH")
    if same_path and (layers := _layers(command)):
        import warm_interpreter

        warm_interpreter.become(options, layers, command)
    import metadata_guard

    metadata_guard.install()  # a stored interpreter has done so when it was built
    if "LOCAL_RANK" in os.environ:  # a rank that starts normally
        import atexit

        import gloo_threads

        atexit.register(gloo_threads.wait_until_idle)
    from importlib.machinery import PathFinder

    later = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
    if hidden := PathFinder.find_spec("sitecustomize", later):  # the GPU emulator has one
        exec(hidden.loader.get_code("sitecustomize"), {"__name__": "hidden_sitecustomize"})


_start()
