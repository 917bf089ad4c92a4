"""A job reads or maps a file while another machine replaces it. The job must go on (Barre/ZeroFS#448, lsof-org/lsof#343)."""

import mmap
import os
import signal
import time

from case import MIB, V, W, end

block = lambda n: bytes([n]) * MIB
path, saw = os.path.join(W, "data"), []
for how in ["read", "map"]:
    with open(path, "wb") as file:
        for n in range(24):
            file.write(block(n))
    ready, tell = os.pipe()
    result, answer = os.pipe()
    if (child := os.fork()) == 0:
        said = b"whole"
        try:
            file = open(os.path.join(V, "data"), "rb", buffering=0)
            view = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) if how == "map" else None

            def get(n):
                data = view[n * MIB : (n + 1) * MIB] if view else b""
                while len(data) < MIB and (more := os.pread(file.fileno(), MIB - len(data), n * MIB + len(data))):
                    data += more
                return data

            assert get(0) == block(0)
            os.write(tell, b"x")
            time.sleep(4)  # computes
            for n in range(24):
                if get(n) != block(n):
                    said = f"wrong bytes in MiB {n}".encode()
                    break
        except BaseException as error:
            said = repr(error).encode()
        os.write(answer, said)
        os._exit(0)
    os.close(answer)
    os.read(ready, 1)
    open(path + ".new", "wb").write(b"new")
    os.rename(path + ".new", path)
    said = os.read(result, 200).decode()
    status = os.waitpid(child, 0)[1]
    if said != "whole":
        saw.append(f"{how}: {said or signal.Signals(status & 127).name}")
end(not saw, "; ".join(saw) if saw else "the job that had it open could read it to its end")
