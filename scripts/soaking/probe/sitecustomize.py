"""Makes each process that the soak test starts write the size of its live heap to a file when it receives SIGRTMIN.

Resident memory varies by several MiB with what the allocators keep for later, which hides a slow leak. The probe needs glibc 2.33.
"""

import ctypes
import gc
import os
import signal
import sys

BLOCK_BYTES = 80
"""The approximate mean size of a small object. Python reports only their number."""


class Mallinfo(ctypes.Structure):
    _fields_ = [
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")
    ]


def report_heap(*_: object) -> None:
    gc.collect()
    large = mallinfo()
    size = sys.getallocatedblocks() * BLOCK_BYTES + large.uordblks + large.hblkhd
    with open(f"{os.environ['SOAK_HEAP_FOLDER']}/heap-{os.getpid()}", "w", encoding="utf-8") as file:
        file.write(str(size))


mallinfo = ctypes.CDLL(None).mallinfo2
mallinfo.restype = Mallinfo
signal.signal(signal.SIGRTMIN, report_heap)
