"""Stores an interpreter that has imported slow modules, and continues it in other processes."""

import fcntl
import os
import sys
import zlib

import gloo_threads
import process_image

HERE = os.path.dirname(os.path.abspath(__file__))
_NOT_TORCHS = ("DS_", "HF_", "TRANSFORMERS_", "CUDA_VISIBLE_DEVICES")
# What libraries read while they are imported. Each combination of values has its own images.
_READ_AT_IMPORT = (
    *("OMP_", "MKL_", "GLIBC_", "MALLOC_", "LD_", "LANG", "LC_", "HOME", "TMPDIR", "PYTHON"),
    *("TORCH", "PYTORCH", "CUDA_", *_NOT_TORCHS),
)
_READ_LATER = (
    *("TORCHELASTIC_", "TORCH_NCCL_", "TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR"),
    *("PYTHONPATH", "PYTHONBREAKPOINT", "PYTORCH_NVML_BASED_CUDA_CHECK"),
)
_ONE_THREAD = {"OPENBLAS_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}
_NO_CUDA_DRIVER = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}  # as in ftrain's preloader
_STORE = "--store"
# A removed image may have to be built again, but keeping all of them can fill a disk.
_FREE_BYTES = 20 << 30  # images are removed only if the disk has less
_KEPT_BYTES = 6 << 30  # of one environment's images, then
_PACKAGES = os.path.join(sys.prefix, "lib/python{}.{}/site-packages".format(*sys.version_info))
_libraries = set()  # the stored modules that are neither Python's nor ftrain's
_command_pid = 0


def become(options, layers, command):
    """Run ``python OPTIONS COMMAND`` in a stored interpreter. Returns if that is not possible."""
    variables = {
        name: value
        for name, value in sorted(os.environ.items())
        if name.startswith(_READ_AT_IMPORT) and not name.startswith(_READ_LATER)
    }
    if "pytest-of-" in repr(variables):  # one test's folder: the image would be used once
        return
    if variables.get("PYTHONUNBUFFERED"):  # the same as -u
        options = [option for option in options if option != "-u"]
    try:
        _load(_image(options, variables, layers), command)
    except OSError:
        return


def _load(path, command):
    own = command, sys.executable, sys.orig_argv, sys.path, dict(os.environ)
    process_image.load(path, repr(own))


def _image(options, variables, layers):
    """The path of an image that is up to date. A failure to build it is remembered."""
    if all(layer.startswith(("ftrain.", "torch.distributed.run")) for layer in layers[1:]):
        variables = {k: v for k, v in variables.items() if not k.startswith(_NOT_TORCHS)}
    installed = os.stat(_PACKAGES).st_mtime_ns
    folder = os.path.join(sys.prefix, "warm-start", str(installed))
    checkout = os.environ["PYTHONPATH"] if "ftrain" in layers[-1] else ""
    kernel = os.uname()[2:]  # without the host's name, which some tests change
    key = (options, variables, layers, checkout, os.sched_getaffinity(0), kernel, _sources())
    path = os.path.join(folder, f"{zlib.crc32(repr(key).encode()):08x}")
    if process_image.is_current(path):
        open(f"{path}.lock", "w").close()  # records the use, also as another image's base
        return path
    base = _image(options, variables, layers[:-1]) if layers[:-1] else ""
    os.makedirs(folder, exist_ok=True)
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (process_image.is_current(path) or os.path.exists(f"{path}.failed")):
            _build(path, base, options, variables, layers[-1])
    if not process_image.is_current(path):
        raise OSError(f"see {path}.failed")
    return path


def _sources():
    found = 0
    for name in (
        "switch.c",
        "process_image.py",
        "warm_interpreter.py",
        "gloo_threads.py",
        "metadata_guard.py",
    ):
        with open(os.path.join(HERE, name), "rb") as file:
            found = zlib.crc32(file.read(), found)
    return found


def _build(path, base, options, variables, modules):
    import shutil
    import subprocess

    folder = os.path.dirname(path)
    for other in os.scandir(os.path.dirname(folder)):
        if other.path != folder:  # made before a package was installed
            shutil.rmtree(other.path, ignore_errors=True)
    if shutil.disk_usage(folder).free < _FREE_BYTES:
        remove_least_recently_used(folder, _KEPT_BYTES)
    inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
    program = f"__import__('warm_interpreter').main({path!r}, {base!r}, {modules!r})"
    built = subprocess.run(
        [sys.executable, *options, "-c", program],
        env=variables | inherited | _ONE_THREAD | _NO_CUDA_DRIVER,
        cwd=folder,
        input=b"",
        capture_output=True,
    )
    if built.returncode > 0 and "ftrain" not in modules:  # ftrain's source may be corrected
        with open(f"{path}.failed", "wb") as file:
            file.write(built.stderr)


def remove_least_recently_used(folder, kept_bytes):
    """Remove images until the rest fit. A process that has loaded a removed one keeps running."""
    from contextlib import suppress

    locks = [entry for entry in os.scandir(folder) if entry.name.endswith(".lock")]
    locks.sort(key=lambda lock: lock.stat().st_mtime_ns, reverse=True)
    total_bytes = 0
    for lock in locks:
        image = lock.path.removesuffix(".lock")
        with suppress(FileNotFoundError):  # not built yet, or already removed
            total_bytes += os.stat(image).st_blocks * 512  # images have large holes
            if total_bytes > kept_bytes:
                os.unlink(image)


def main(path, base, modules):
    """Build an image. Every process that loads it, or one built on it, continues in here."""
    import atexit

    global _command_pid
    from_pth_files = sys.path[sys.path.index(_PACKAGES) + 1 :]
    process_image.die_with_parent()  # which a test may kill
    command, set_by_imports = [_STORE, path, modules], {}
    if base:
        try:
            _load(base, command)
        except OSError:  # its addresses are taken here, or it was removed: the next build may work
            return
    switch = process_image.prepare(os.path.join(os.path.dirname(path), f"{_sources():08x}.so"))
    atexit.register(_skip_teardown, switch)  # before any library's, so it runs last
    while command[0] == _STORE:
        before = dict(os.environ)
        sources = _import(command[2].split())
        set_by_imports |= {k: v for k, v in os.environ.items() if before.get(k) != v}
        message = process_image.store(command[1], switch, sources)
        if message is None:
            os._exit(0)
        command = _take_over(message, set_by_imports)
        sys.path += [entry for entry in from_pth_files if entry not in sys.path]
    _command_pid = os.getpid()
    if "ftrain.launch.worker.fork_server" in command:
        _skip_destructors()  # of the stored libraries: a rank's own are newer, and run first
    _run(command)


def _skip_destructors():
    """End the process in place of the C exit handlers and C++ destructors registered so far."""
    import ctypes

    libc = ctypes.PyDLL(None)
    libc.on_exit(libc._exit, None)
    libc["__cxa_atexit"](libc.fflush, None, None)


def _skip_teardown(switch):
    """Python would take the stored libraries apart, which for torch takes half a second.

    The script's modules and ftrain's are finalized as usual, and so is all after a Session on CUDA.
    """
    import ctypes
    import gc

    torch = sys.modules.get("torch") if "torch" in _libraries else None
    if os.getpid() != _command_pid or torch is None:
        return
    gloo_threads.wait_until_idle()
    if torch.cuda.is_initialized() and "ftrain.runtime.session" in sys.modules:
        return
    gc.collect()  # while finalizers can still import
    _skip_destructors()
    libc = ctypes.PyDLL(None)
    # Once Python has finished, triton's nanobind would list what was not taken apart as leaks.
    libc.Py_AtExit(switch.close_stderr)
    sys.setswitchinterval(60)  # nor may a daemon thread import from here on
    libc.Py_IncRef(ctypes.py_object([sys.modules.pop(name, None) for name in _libraries]))


def _import(names):
    """Returns the files of ftrain that are loaded: the image is outdated once one changes."""
    import gc
    import importlib
    import runpy  # noqa: F401
    import weakref
    from contextlib import suppress

    gc.disable()
    for name in names:
        with suppress(ModuleNotFoundError):
            importlib.import_module(name)
    if not any(name.startswith("ftrain") for name in names):
        # torch loads ftrain's torchrun plug-in, but checkouts share the images of libraries.
        for name in [name for name in sys.modules if name.partition(".")[0] == "ftrain"]:
            del sys.modules[name]
    others = {*sys.stdlib_module_names, "ftrain", "__main__", "__mp_main__", __name__}
    _libraries.update(name for name in sys.modules if name.partition(".")[0] not in others)
    for finalizer, entry in weakref.finalize._registry.items():
        if getattr(entry.func, "__name__", "") == "_del_library":  # unregisters torch's operators
            finalizer.atexit = False
    gc.freeze()
    gc.enable()
    sys.stdout.flush()
    return [m.__file__ for name, m in sys.modules.items() if name.partition(".")[0] == "ftrain"]


def _take_over(message, set_by_imports):
    """Make the stored interpreter that of this process; returns the command to run."""
    command, sys.executable, sys.orig_argv, sys.path[:], variables = eval(message, {})
    for fd in os.listdir("/proc/self/fd"):
        path = f"/proc/self/fd/{fd}"
        if os.path.lexists(path) and os.readlink(path).endswith("/0-warm-start.pth"):
            os.close(int(fd))  # the replaced interpreter was reading it
    os.environ.clear()
    os.environ.update(set_by_imports | variables)
    sys.path_importer_cache.clear()
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    if process := sys.modules.get("multiprocessing.process"):
        process.ORIGINAL_DIR = os.getcwd()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
    return command


def _run(command):
    import runpy

    if command[0] == "-m":
        sys.argv = ["-m", *command[2:]]
        sys.path[:0] = [] if sys.flags.safe_path else [os.getcwd()]
        if not hasattr(sys.modules.get(command[1]), "__path__"):
            sys.modules.pop(command[1], None)  # it runs as __main__
        runpy._run_module_as_main(command[1])
        return
    if command[0] == "-c":
        sys.argv = ["-c", *command[2:]]
        sys.path[:0] = [] if sys.flags.safe_path else [""]
        exec(command[1], vars(sys.modules["__main__"]))
        return
    sys.argv, script = command, os.path.abspath(command[0])
    sys.path[:0] = [] if sys.flags.safe_path else [os.path.dirname(os.path.realpath(script))]
    namespace = vars(sys.modules["__main__"])
    namespace.update(__file__=script, __cached__=None)
    with open(script, "rb") as file:
        code = compile(file.read(), script, "exec")
    exec(code, namespace)
