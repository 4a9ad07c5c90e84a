"""Everything that ftrain reads from bytecode.  No other module imports ``dis``.

Bytecode changes with every Python version, so check each function here first when a new version
is to be supported.  ``tests/runtime/script/test_bytecode.py`` has a case for each.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType

# What may stand between FOR_ITER and the end of the assignment to the loop's variables.
_TARGET_OPCODES = ("UNPACK_SEQUENCE", "UNPACK_EX", "EXTENDED_ARG", "NOT_TAKEN", "STORE_")


# ---- where a running frame is


def is_fetching_item(frame: FrameType) -> bool:
    """Whether the frame is at the head of a ``for`` loop, and waits for the next item."""
    return _running_operation(frame) == "FOR_ITER"


def is_ending_loop(frame: FrameType) -> bool:
    """Whether the frame discards the iterator of a ``for`` loop because it has no more items."""
    code = frame.f_code.co_code
    return frame.f_lasti >= 2 and dis.opname[code[frame.f_lasti - 2]] == "END_FOR"


def is_dropping_iterator(frame: FrameType) -> bool:
    """Whether the frame's current instruction pops a value off the interpreter's stack.

    That is how ``break`` and ``return`` discard the iterator of a ``for`` loop.
    """
    return _running_operation(frame) in ("POP_TOP", "POP_ITER")


def _running_operation(frame: FrameType) -> str:
    # A frame may point behind the instruction, into the cache entries that follow it.
    code = frame.f_code.co_code
    offset = frame.f_lasti
    while dis.opname[code[offset]] == "CACHE":
        offset -= 2
    return dis.opname[code[offset]]


def is_leaving_except_clause(frame: FrameType) -> bool:
    """Whether the frame's current line has the instruction that leaves an ``except`` clause.

    An example is the line of a ``break`` inside such a clause.
    """
    return any(operation.opname == "POP_EXCEPT" for operation in _on_current_line(frame))


def line_mentions(frame: FrameType, names: tuple[str, ...]) -> bool:
    """Whether the frame's current line uses a variable or an attribute with one of these names."""
    return any(operation.argval in names for operation in _on_current_line(frame))


def _on_current_line(frame: FrameType) -> Iterator[dis.Instruction]:
    for operation in dis.get_instructions(frame.f_code):
        if operation.positions and operation.positions.lineno == frame.f_lineno:
            yield operation


def running_expression(frame: FrameType) -> tuple[int, slice]:
    """Returns the line number and the columns of the expression that the frame is evaluating.

    The columns are a slice of the line's UTF-8 bytes.  The line number is 0 if it is unknown.
    """
    # There is one position for every two bytes of code.
    line, _, start, end = list(frame.f_code.co_positions())[frame.f_lasti // 2]
    return line or 0, slice(start, end)


def loop_targets(frame: FrameType) -> Iterator[str]:
    """Yields the variable names of each ``for`` loop that the frame is in, outermost first.

    Inside ``for i, batch in ...:``, these are "i" and "batch".
    """
    operations = list(dis.get_instructions(frame.f_code))
    for index, loop in enumerate(operations):
        if loop.opname != "FOR_ITER" or not loop.offset < frame.f_lasti < loop.argval:
            continue
        for operation in operations[index + 1 :]:
            if not operation.opname.startswith(_TARGET_OPCODES):
                break
            if not operation.opname.startswith("STORE_"):
                continue
            # One instruction may store two variables, or store one and load another.  That load is
            # already part of the loop's body.
            names = operation.argval if isinstance(operation.argval, tuple) else (operation.argval,)
            yield from names[: operation.opname.count("STORE_")]
            if "LOAD" in operation.opname:
                break


# ---- what a function's code does


def code_in(code: CodeType) -> Iterator[CodeType]:
    """Yields ``code``, and the code of the functions, classes and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_in(constant)


def sets_attribute(code: CodeType, name: str) -> bool:
    """Whether ``code``, or code inside it, assigns an attribute of this name."""
    return any(
        operation.opname == "STORE_ATTR" and operation.argval == name
        for part in code_in(code)
        if name in part.co_names
        for operation in dis.get_instructions(part)
    )


def owners_of_attribute(code: CodeType, name: str) -> Iterator[str]:
    """Yields the name before the dot for each read of the attribute ``name`` in ``code``.

    That is "model" for ``model.name``, and "super" for ``super().name``.
    """
    for owner, load in pairwise(dis.get_instructions(code)):
        if load.argval != name or not load.opname.startswith("LOAD_"):
            continue
        # Code that rebinds `super` calls it like a function, so any call's result may be that.
        may_be_super = load.opname == "LOAD_SUPER_ATTR" or owner.opname == "CALL"
        yield "super" if may_be_super and "super" in code.co_names else str(owner.argval)


@lru_cache(maxsize=64)
def incremented_variables(code: CodeType) -> list[str]:
    """Returns the sorted names of the local variables that ``code`` changes with ``+=``."""
    names = set()
    for operation, following in pairwise(dis.get_instructions(code)):
        if operation.argrepr == "+=" and following.opname.startswith("STORE_FAST"):
            names.add(following.argrepr.partition(",")[0])
    return sorted(names)


def imported_modules(code: CodeType) -> Iterator[str]:
    """Yields the name of each module that ``code``, or code nested in it, imports."""
    for part in code_in(code):
        for operation in dis.get_instructions(part):
            if operation.opname == "IMPORT_NAME":
                yield operation.argval
