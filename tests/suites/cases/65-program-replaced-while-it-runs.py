"""A new version is copied over a program that runs. The copy is refused, and the program goes on (google/gvisor#1005)."""

import errno
import os
import shutil
import signal
import subprocess

from case import V, W, end
from suite import FACTOR

bash, saw, refused = shutil.which("bash"), [], 0
SCRIPT = """echo started; read line
declare -A seen; for n in {1..200}; do seen[$((n * 7 % 31))]+=$n; done
text=$(printf '%05d-' "${!seen[@]}" | tr -d -); [[ $text =~ ^([0-9]{5})+$ ]] && case ${#text} in 155) echo "works ${text//0/}" | wc -w;; esac"""
for place, who in [(W, "the same machine"), (V, "another machine")]:
    tool = os.path.join(W, f"tool-{refused}-{len(saw)}")
    shutil.copy(bash, tool)
    running = subprocess.Popen([tool, "-c", SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    running.stdout.readline()
    try:
        with open(os.path.join(place, os.path.basename(tool)), "wb") as file:
            file.write(os.urandom(os.stat(bash).st_size))
    except OSError as error:
        if error.errno != errno.ETXTBSY:
            saw.append(f"copied over it from {who}: {error.strerror}")
        refused += 1
    open(tool, "rb").read(100)  # a program looks at the new version
    said, _ = running.communicate(b"go on\n", timeout=20 * FACTOR)
    if running.returncode or said.strip() != b"2":
        how = signal.Signals(-running.returncode).name if running.returncode < 0 else running.returncode
        saw.append(f"copied over it from {who}: the running program ended with {how}")
end(not saw, "; ".join(saw) or f"{refused} of 2 copies refused, the programs went on")
