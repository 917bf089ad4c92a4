"""Space that clients have reserved for open files must not make writes fail long before the limit of a quota."""

import os
import shutil

from case import MIB, end, quota

here, there = quota(256)
parts, piece, written = [open(os.path.join(here, f"part-{n}"), "wb", buffering=0) for n in range(120)], b"x" * 65536, 0
try:
    for _ in range(16):  # a job that writes 120 partitions, and keeps them open
        for part in parts:
            written += part.write(piece)
    shown = shutil.disk_usage(there).used
    with open(os.path.join(there, "checkpoint"), "wb", buffering=0) as file:
        for _ in range(100):
            written += file.write(piece * 16)
except OSError as error:
    end(False, f"{error.strerror} after {written // MIB} of 256 MiB; df says that {shutil.disk_usage(there).used // MIB} MiB are used")
end(True, f"{written // MIB} of 256 MiB written; with 120 MiB in open files df said {shown // MIB} MiB")
