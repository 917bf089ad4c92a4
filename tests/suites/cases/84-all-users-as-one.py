"""A machine acts as one user for all its users. They must be able to do what that user can."""

import os

from case import INSIDE, W, another_machine, end, put


def as_user(user, work):
    """What `work` returns in a process of this user."""
    result, answer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.setgroups([])
            os.setgid(user)
            os.setuid(user)
            said = work()
        except Exception as error:
            said = repr(error)
        os.write(answer, str(said).encode())
        os._exit(0)
    os.close(answer)
    os.waitpid(child, 0)
    return os.read(result, 4096).decode()


os.chmod(W, 0o755)
saw = []
for n, (grant, owner) in enumerate([(["--user", "1000:1000"], 1000), (["--users", "1000-1999", "--groups", "1000-1999"], 65534)]):
    U = another_machine(grant)[1] + INSIDE
    for name, mode in [(f"own-{n}", 0o700), (f"open-{n}", 0o777)]:
        os.mkdir(os.path.join(W, name))
        os.chmod(os.path.join(W, name), mode)
        os.chown(os.path.join(W, name), owner, owner)
    own, free = os.path.join(U, f"own-{n}"), os.path.join(U, f"open-{n}")
    steps = {
        "create in its directory": lambda: put(own + "/file", b"x"),
        "create": lambda: put(free + "/file", b"x"),
        "write again": lambda: put(free + "/file", b"y", "ab"),
        "chmod": lambda: os.chmod(free + "/file", 0o755),
        "set times": lambda: os.utime(free + "/file", (1, 1)),
        "mkdir -p": lambda: os.makedirs(free + "/a/b"),
    }

    def work():
        refused = []
        for what, step in steps.items():
            try:
                step()
            except OSError:
                refused.append(what)
        return ", ".join(refused)

    if refused := as_user(3000, work):
        saw.append(f"{grant[0]}: user 3000, who acts as {owner}, cannot: {refused}")
end(not saw, "; ".join(saw) or "users who are replaced can do what their replacement can")
