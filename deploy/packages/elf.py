"""Checks that a program is fit to be packed, by its ELF headers."""

import struct

MAGIC = b"\x7fELF\x02\x01"
MACHINES = {"amd64": 62, "arm64": 183}
POSITION_INDEPENDENT = 3
INTERPRETER = 3
SYMBOL_TABLE = 2
# Any build has functions of this crate.
OWN_NAME = b"quorate_server"


def headers(program: bytes, layout: str, table_at: int, sizes_at: int) -> list[tuple[int, ...]]:
    """The entries of the table of segments or of sections."""
    (start,) = struct.unpack_from("<Q", program, table_at)
    size, count = struct.unpack_from("<HH", program, sizes_at)
    return [struct.unpack_from(layout, program, start + n * size) for n in range(count)]


def function_names(program: bytes) -> bytes:
    sections = headers(program, "<IIQQQQI", 0x28, 0x3A)
    for _, kind, _, _, _, _, link in sections:
        if kind == SYMBOL_TABLE:
            _, _, _, _, start, size, _ = sections[link]
            return program[start : start + size]
    return b""


def faults(program: bytes, architecture: str, is_static: bool) -> list[str]:
    """What is wrong with the program, and what to do about it."""
    if not program.startswith(MAGIC):
        return ["is no ELF program of 64 bits"]
    try:
        kind, machine = struct.unpack_from("<HH", program, 0x10)
        has_interpreter = (INTERPRETER,) in headers(program, "<I", 0x20, 0x36)
        names = function_names(program)
    except (struct.error, IndexError):
        return ["is cut short or damaged: build it again"]
    checks = {
        f"is not built for {architecture}": machine == MACHINES[architecture],
        "has a fixed address, so it gets no ASLR: link it as a PIE": kind == POSITION_INDEPENDENT,
        "has no function names for backtraces and profiles: strip only its debug information": OWN_NAME in names,
        "needs shared libraries: build it for musl, or give --glibc": not (is_static and has_interpreter),
    }
    return [fault for fault, is_right in checks.items() if not is_right]
