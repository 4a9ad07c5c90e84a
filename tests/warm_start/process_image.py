"""Writes a single-threaded process's memory to a file, and continues it in another process."""

import _signal as signal
import ctypes
import marshal
import os

_PAGE, _STACK_BYTES = 4096, 8 << 20
_HOLE_BYTES = 1 << 30  # after the pages: realloc may extend a mapping of the last ones
_ZEROS = bytes(1 << 20)
_PRIVATE, _ANONYMOUS, _FIXED_NOREPLACE = 0x2, 0x20, 0x100000
_READ_WRITE, _SET_PARENT_DEATH_SIGNAL = 3, 1
_PRESENT_OR_SWAPPED, _OF_FILE = 0xC0, 0x20  # in the top byte of a pagemap entry
_KERNELS = ("[vvar", "[vdso]")  # moved to where the stored libc expects them

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = _libc.sbrk.restype = ctypes.c_long
_long = ctypes.c_long


def _map(start, size, protection, fd=-1, offset=0):
    flags = _PRIVATE | _FIXED_NOREPLACE | (_ANONYMOUS if fd < 0 else 0)
    if _libc.mmap(_long(start), _long(size), protection, flags, fd, _long(offset)) != start:
        raise OSError(ctypes.get_errno(), "the stored addresses are in use")


def _regions(pid):
    """Start, size, permissions, offset, name, and whether it has pages of its own."""
    with open(f"/proc/{pid}/smaps") as smaps:
        for fields in map(str.split, smaps):
            if not fields[0].endswith(":"):
                start, end = (int(address, 16) for address in fields[0].split("-"))
                region = start, end - start, fields[1], int(fields[2], 16), " ".join(fields[5:])
            elif fields[0] == "Anonymous:" and region[4] != "[vsyscall]":
                yield *region, fields[1] != "0"


def _split_libraries(pid, folder):
    """:func:`_regions`, with large mappings of libraries cut into written and unwritten parts.

    CUDA's libraries have 400 MB of kernels in their data segments, which nothing writes to.
    """
    from itertools import groupby

    with open(f"/proc/{pid}/pagemap", "rb", 0) as pagemap:
        for start, size, permissions, offset, name, written in _regions(pid):
            is_library = name.startswith("/") and os.path.dirname(name) != folder
            if not (written and is_library and size > 4 * len(_ZEROS)):
                yield start, size, permissions, offset, name, written
                continue
            flags = os.pread(pagemap.fileno(), size // _PAGE * 8, start // _PAGE * 8)[7::8]
            own = [bool(flag & _PRESENT_OR_SWAPPED and not flag & _OF_FILE) for flag in flags]
            count, at = len(_ZEROS) // _PAGE, 0
            for changed, chunks in groupby(
                (own[n : n + count] for n in range(0, len(own), count)), any
            ):
                length = _PAGE * sum(map(len, chunks))
                yield start + at, length, permissions, offset + at, name, changed
                at += length


def die_with_parent():
    _libc.prctl(_SET_PARENT_DEATH_SIGNAL, _long(signal.SIGKILL))


def prepare(library):
    """Before the imports: compile switch.c, and keep malloc off the heap that `brk` manages."""
    if not os.path.exists(library):
        import subprocess
        from contextlib import suppress

        source, draft = os.path.join(os.path.dirname(__file__), "switch.c"), f"{os.getpid()}.so"
        options = ["-shared", "-fPIC", "-O0", "-fno-stack-protector", "-fcf-protection=none"]
        subprocess.run(["cc", *options, source, "-o", draft], check=True)
        with suppress(FileExistsError):  # other images refer to that file
            os.link(draft, library)
        os.unlink(draft)
    _map(-(-_libc.sbrk(_long(0)) // _PAGE) * _PAGE, _PAGE, 0)
    _blocks = [bytes(_PAGE) for _ in range(1024)]  # malloc notices when it needs more
    return ctypes.PyDLL(library)


def store(path, switch, sources):
    """Returns None here, and the message that :func:`load` was given in a process that loads."""
    from contextlib import suppress  # not at the top, which every new process runs

    assert os.listdir("/proc/self/task") == [str(os.getpid())], "an import started a thread"
    assert len(os.listdir("/proc/self/fd")) == 4, "an import keeps a file open"
    ctypes.pythonapi.PyOS_BeforeFork()
    if pid := switch.freeze():
        ctypes.pythonapi.PyOS_AfterFork_Parent()  # or an exit after an error waits for its locks
        os.waitpid(pid, os.WUNTRACED)
        try:
            _write(path, pid, switch, sources)
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            with suppress(FileNotFoundError):
                os.unlink(f"{path}.{pid}")
        return None
    ctypes.pythonapi.PyOS_AfterFork_Child()
    _adopt_signals()
    switch.message.restype = ctypes.c_char_p
    return switch.message().decode()


def _write(path, pid, switch, sources):
    """The file holds the written pages, a table of all regions, and the offset of that table."""
    table, draft, folder = [], f"{path}.{pid}", os.path.dirname(path)
    with open(f"/proc/{pid}/mem", "rb", 0) as memory, open(draft, "wb") as image:
        for start, size, permissions, offset, name, written in _split_libraries(pid, folder):
            protection = sum(1 << bit for bit in range(3) if permissions[bit] != "-")
            if os.path.dirname(name) == folder and name != switch._name:
                name, written = "", True  # of the image on which this one is built
            table.append((start, size, protection, name, offset, image.tell() if written else -1))
            if written:
                _copy(memory, start, size, image)
            if name == "[stack]":
                table.append(room_below_stack(start, table[-2]))
        files = {*sources, *(entry[3] for entry in table if entry[3].startswith("/"))}
        times = {name: os.stat(name).st_mtime_ns for name in files}
        context = ctypes.addressof(_long.in_dll(switch, "context"))
        at = image.seek(_HOLE_BYTES, os.SEEK_CUR)
        image.write(marshal.dumps((table, times, switch._name, context)) + at.to_bytes(8))
    os.replace(draft, path)


def room_below_stack(stack_start, previous):
    """The region into which the stack grows. By chance, a base image's stack can be in the way."""
    previous_start, previous_size, *_ = previous
    start = max(stack_start - _STACK_BYTES, previous_start + previous_size)
    return start, stack_start - start, _READ_WRITE, "", 0, -1


def _copy(memory, start, size, image):
    """Zeros become holes: an allocator may have reserved a gigabyte and used little of it."""
    for at in range(start, start + size, len(_ZEROS)):
        wanted = min(len(_ZEROS), start + size - at)
        chunk = os.pread(memory.fileno(), wanted, at)
        assert len(chunk) == wanted
        if chunk == _ZEROS:
            image.seek(wanted, os.SEEK_CUR)
        else:
            image.write(chunk)


def _contents(image):
    image.seek(-8, os.SEEK_END)
    image.seek(int.from_bytes(image.read()))
    return marshal.loads(image.read())


def is_current(path):
    """Whether the image exists, and none of its libraries and sources has changed."""
    try:
        with open(path, "rb") as image:
            times = _contents(image)[1]
        return all(os.stat(name).st_mtime_ns == time for name, time in times.items())
    except OSError, ValueError, EOFError:
        return False


def load(path, message):
    """Continue the stored process. Raises OSError, with nothing changed, if that can't be done."""
    with open("/proc/self/maps") as maps:
        own = {line.split()[-1]: int(line.partition("-")[0], 16) for line in maps}
    with open(path, "rb") as image:
        table, _, library, context = _contents(image)
        switch, mapped = ctypes.PyDLL(library), []
        try:
            for entry in table:
                _load_region(image.fileno(), mapped, *entry)
        except OSError:
            for start, size in mapped:
                _libc.munmap(_long(start), _long(size))
            raise
    moves = [n for e in table if e[3].startswith(_KERNELS) for n in (own[e[3]], e[1], e[0])]
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # that handler is this interpreter's
    switch.resume(_long(context), message.encode(), (_long * len(moves))(*moves), len(moves) // 3)


def _load_region(image, mapped, start, size, protection, name, offset, stored_at):
    """Stored pages are mapped and not read: a process uses few of them, and writes to fewer."""
    if stored_at >= 0:
        _map(start, size, protection, image, stored_at)
    elif name.startswith("/"):
        with open(name, "rb", 0) as file:
            _map(start, size, protection, file.fileno(), offset)
    else:
        _map(start, size, protection)
    mapped.append((start, size))


def _adopt_signals():
    """Python's table of handlers is the stored process's; the kernel's is right."""
    with open("/proc/self/status") as status:
        ignored = next(int(line.split()[1], 16) for line in status if line.startswith("SigIgn"))
    for number in set(range(1, 32)) - {signal.SIGKILL, signal.SIGSTOP}:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if ignored >> (number - 1) & 1 else default)
