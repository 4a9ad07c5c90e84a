"""Takes an inventory of the calling process, from Python, torch and Linux. It asks ftrain nothing.

Its ``functions`` and ``hooks`` are the places where code of ftrain's is installed. The other parts
list everything of their kind, and are to be compared with those of another process.
"""

import atexit
import collections
import ctypes
import functools
import gc
import importlib.util
import logging
import os
import re
import resource
import signal
import sys
import threading
import time
import types
from pathlib import Path

PACKAGE = "ftrain"
FOLDER = os.path.dirname(importlib.util.find_spec(PACKAGE).origin) + os.sep  # imports nothing
PR_GET_PDEATHSIG = 2
THREAD_STARTERS = ("unlisted_thread", "switches")  # modules that only call a thread's function
THREAD_START_S = 10.0

nameless_threads = 0  # of native code


def in_package(module):
    return type(module) is str and module.partition(".")[0] == PACKAGE


def is_own(namespace):
    """Also a module of the package that runs under another name, such as ``sitecustomize``."""
    return in_package(namespace.get("__name__")) or str(namespace.get("__file__")).startswith(
        FOLDER
    )


def module_of(code):
    """The module in the package that has this code, or None."""
    if not code.co_filename.startswith(FOLDER):
        return None
    return code.co_filename.removeprefix(FOLDER).removesuffix(".py").replace(os.sep, ".")


def owner(value, depth=0):
    """The module in the package whose code runs when ``value`` is used, or None.

    It looks through wrappers, and names the innermost such module.
    """
    kind = type(value)
    if depth > 8:
        return None
    if kind is types.FunctionType:
        return owner(vars(value).get("__wrapped__"), depth + 1) or module_of(value.__code__)
    if kind in (types.MethodType, classmethod, staticmethod) or kind.__name__ == "instancemethod":
        return owner(value.__func__, depth + 1)
    if kind is property:
        return owner(value.fget, depth + 1)
    if issubclass(kind, functools.partial):
        return owner(value.func, depth + 1)
    name = vars(value if issubclass(kind, type) else kind).get("__module__")
    return name.removeprefix(f"{PACKAGE}.") if in_package(name) else None


def all_classes():
    found = {}
    waiting = [object]
    while waiting:
        kind = waiting.pop()
        if id(kind) not in found:
            found[id(kind)] = kind
            waiting += type.__subclasses__(kind)
    return found.values()


def replaced_functions(objects):
    """In all other modules and classes, and in the script's ``objects``."""
    spaces = list(objects.items())
    for name, module in sys.modules.copy().items():
        if issubclass(type(module), types.ModuleType) and not is_own(vars(module)):
            spaces.append((name, module))
    for kind in all_classes():
        module = vars(kind).get("__module__", "builtins")
        if not in_package(module) and module != "__main__":  # the fork server has had that name
            spaces.append((f"{module}.{kind.__qualname__}", kind))
    for prefix, space in spaces:
        if not isinstance(space, type) and owner(type(space)):
            yield f"{prefix}.__class__"
        for name, value in list(vars(space).items()):
            if owner(value):
                yield f"{prefix}.{name}"


def exit_handlers():
    """atexit lists none, but compares each with the argument of ``unregister``."""
    found = []

    class Collector:
        def __eq__(self, other):
            found.append(other)
            return False

    atexit.unregister(Collector())
    return found


def modules_called_by(action):
    """The package's modules whose functions ``action``, a built-in function, calls directly."""
    found = set()
    here = sys._getframe()

    def profile(frame, event, argument):
        if event == "call" and frame.f_back is here:
            found.add(module_of(frame.f_code))

    sys.setprofile(profile)
    result = action()
    sys.setprofile(None)
    return found - {None}, result


def fork_handlers():
    """Python lists none, so this forks."""
    reading, writing = os.pipe()
    found, pid = modules_called_by(os.fork)
    if pid == 0:
        os.write(writing, " ".join(found).encode())
        os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        found |= set(pipe.read().split())
    os.waitpid(pid, 0)
    return found


def audit_hooks():
    """Python lists none, and shows a profiler only those that have ``__cantrace__``."""
    modules = [one for name, one in sys.modules.copy().items() if in_package(name)]
    frozen = [value for module in modules for value in vars(module).values()]
    for one in (*gc.get_objects(), *frozen):
        if type(one) is types.FunctionType and module_of(one.__code__):
            one.__cantrace__ = True
    return modules_called_by(functools.partial(sys.audit, "inventory"))[0]


def torch_hooks(torch, objects):
    """Each table of hooks and what is in it."""
    for module in (torch.nn.modules.module, sys.modules["torch.optim.optimizer"]):
        for name, table in vars(module).items():
            if name.startswith("_global_") and isinstance(table, dict):
                yield f"{module.__name__}.{name}", table.values()
    modules = list(objects["model"].modules()) if "model" in objects else []
    for label, one in (*objects.items(), *(("model", module) for module in modules)):
        for name, table in vars(one).items():
            if name.endswith("_hooks") and isinstance(table, dict):
                yield f"{label}.{name}", [getattr(hook, "hook", hook) for hook in table.values()]
        yield f"{label}._comm_hooks", [hook for hook, _ in vars(one).get("_comm_hooks", ())]
    for parameter in modules[0].parameters() if modules else ():
        for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
            yield f"parameter.{name}", (getattr(parameter, name) or {}).values()
    yield "TorchFunctionMode", torch.overrides._get_current_function_mode_stack()
    yield "TorchDispatchMode", torch.utils._python_dispatch._get_current_dispatch_mode_stack()
    yield "saved_tensors_hooks", torch._C._autograd._top_saved_tensors_default_hooks(True) or ()


def hooks(objects):
    """Each as ``PLACE: MODULE``."""
    tables = [
        ("sys.meta_path", sys.meta_path),
        ("sys.path_hooks", sys.path_hooks),
        ("sys.settrace", [sys.gettrace(), threading.gettrace()]),
        ("sys.setprofile", [sys.getprofile(), threading.getprofile()]),
        ("gc.callbacks", gc.callbacks),
        ("logging.root.handlers", logging.root.handlers),
        ("atexit", exit_handlers()),
    ]
    if torch := sys.modules.get("torch"):
        tables += torch_hooks(torch, objects)
    for place, table in tables:
        yield from (f"{place}: {module}" for hook in list(table) if (module := owner(hook)))
    yield from (f"os.register_at_fork: {module}" for module in fork_handlers())
    yield from (f"sys.addaudithook: {module}" for module in audit_hooks())


def python_threads():
    """Each other thread that runs Python: by its name, or else by the module of its function."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    for ident, frame in sys._current_frames().items():
        modules = []
        while frame is not None:
            modules.append(module_of(frame.f_code))
            frame = frame.f_back
        if ident == threading.main_thread().ident:
            continue
        name = names.get(ident, "Dummy")
        if name.startswith("Dummy"):
            modules = [one for one in modules if one and not one.endswith(THREAD_STARTERS)]
            name = modules[-1] if modules else "unknown"
        yield re.sub(r"[-_]\d+", "", name)


def read_all(pattern, read):
    for path in list(Path("/proc/self").glob(pattern)):
        try:
            yield read(path)
        except FileNotFoundError, ProcessLookupError:  # it has just ended
            continue


def count_threads():
    """How many there are of each name. Linux names a thread of Python's like the process."""
    counts = collections.Counter(read_all("task/*/comm", lambda path: path.read_text().strip()))
    python = list(python_threads())
    counts["unknown"] = counts.pop(Path("/proc/self/comm").read_text().strip()) - len(python) - 1
    return +counts + collections.Counter(python)


def threads():
    """The counts, once each new thread has reached its function or has proved to have none."""
    global nameless_threads
    deadline = time.monotonic() + THREAD_START_S
    while (counts := count_threads())["unknown"] > nameless_threads:
        if time.monotonic() > deadline:
            nameless_threads = counts["unknown"]
        time.sleep(0.01)
    return counts


def signal_name(number):
    if number > signal.SIGRTMIN:
        return f"SIGRTMIN+{number - signal.SIGRTMIN}"
    return signal.Signals(number).name


def signals():
    """Whether each is caught, ignored or blocked, and whose Python handler it has."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    masks = {key: int(status[key], 16) for key in ("SigCgt", "SigIgn", "SigBlk")}
    found = {}
    for number in signal.valid_signals():
        keys = [key for key, mask in masks.items() if mask >> (number - 1) & 1]
        found[signal_name(number)] = [*keys, owner(signal.getsignal(number))]
    return found


def descriptors():
    """How many are open of each kind, apart from the standard streams."""
    found = collections.Counter()
    for number, target in read_all("fd/*", lambda path: (int(path.name), os.readlink(path))):
        if number > 2:
            found[kind_of_descriptor(target)] += 1
    return found


def kind_of_descriptor(target):
    if target.startswith("/memfd:"):
        return re.sub(r"-?\d+", "", target[1:].removesuffix(" (deleted)"))
    if target.startswith("/"):
        return "/proc" if target.startswith("/proc/") else "file"
    return re.search(r"[a-z_]+", target.removeprefix("anon_inode:"))[0]


def state():
    death_signal = ctypes.c_int()
    ctypes.CDLL(None).prctl(PR_GET_PDEATHSIG, ctypes.byref(death_signal), 0, 0, 0)
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
    os.umask(umask := os.umask(0))
    limits = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    limits.remove("RLIMIT_OFILE")  # another name of RLIMIT_NOFILE
    found = {name: resource.getrlimit(getattr(resource, name)) for name in limits}
    found |= {
        "gc.freeze": gc.get_freeze_count() > 10_000,  # Python 3.12 begins with a few
        "gc": [gc.isenabled(), gc.get_threshold()],
        "PR_SET_PDEATHSIG": death_signal.value,
        "oom_score_adj": Path("/proc/self/oom_score_adj").read_text(),
        "nice": os.nice(0),
        "affinity": sorted(os.sched_getaffinity(0)),
        "umask": umask,
        "setsid": os.getsid(0) == os.getpid(),
        "fork": frame.f_code.co_filename != sys.argv[0],
        "stdin": os.readlink("/proc/self/fd/0").partition(":")[0],
        "stdout": os.readlink("/proc/self/fd/1").partition(":")[0] == "pipe",
        "stderr": os.readlink("/proc/self/fd/2").partition(":")[0] == "pipe",
        "python -u": [sys.stdout.write_through, sys.stderr.write_through],
        "sitecustomize": is_own(vars(sys.modules.get("sitecustomize", sys))),
        "sys.flags": str(sys.flags),
        "sys.path": sys.path.copy(),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
    }
    if torch := sys.modules.get("torch"):
        found["torch.set_num_threads"] = torch.get_num_threads()
        if groups := torch.distributed.distributed_c10d._world.pg_map:
            found["process groups"] = len(groups)
    return found


def kernels():
    """The kernels that Python code has registered with torch's dispatcher."""
    torch = sys.modules.get("torch")
    return sorted(torch.library._impls) if torch else []


def take(objects):
    """The inventory, by kind. ``objects`` are the script's own, by the names to report."""
    first_threads = threads()
    first_descriptors = descriptors()
    return {
        "kernels": kernels(),
        "functions": sorted(set(replaced_functions(objects))),
        "hooks": sorted(set(hooks(objects))),
        "signals": signals(),
        "variables": dict(os.environ),
        "state": state(),
        # These are counted twice, because other threads go on while they are counted.
        "threads": first_threads & threads(),
        "descriptors": first_descriptors & descriptors(),
    }
