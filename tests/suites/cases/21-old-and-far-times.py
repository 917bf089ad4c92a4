"""Files keep times before 1970 and after 2106. Otherwise each rsync copies them again (libfuse/sshfs#44, Sohex/musefs#696)."""

import os

from case import V, W, end

wrong = []
for seconds in [-1, -86400 * 365 * 30, 0, 2**31, 2**32 + 7, 9_000_000_000]:
    path, when = os.path.join(W, f"from{seconds}"), seconds * 10**9 + 123_456_789
    open(path, "w").close()
    os.utime(path, ns=(when, when))
    seen = os.stat(os.path.join(V, f"from{seconds}")).st_mtime_ns
    if seen != when:
        wrong.append(f"{seconds} s became {seen // 10**9} s")
end(not wrong, f"{len(wrong)} of 6 times changed" + (f": {', '.join(wrong)}" if wrong else ""))
