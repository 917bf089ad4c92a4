"""One machine appends to a file and closes it. Another one opens it afterwards, and must get what was added (juicedata/juicefs#6594, #6309)."""

import os

from case import V, W, end

path, other = os.path.join(W, "results"), os.path.join(V, "results")
open(path, "w").write("line 0\n")
short = 0
for n in range(1, 41):
    before = open(other).read()
    os.stat(other)  # the other machine has just looked at it
    with open(path, "a") as file:
        file.write(f"line {n}\n")
    short += open(other).read() != before + f"line {n}\n"
end(short == 0, f"{short} of 40 opens after a close elsewhere did not see the line that was added")
