"""A job finds its newest checkpoint in a bucket by the times of the directories, and changes modes and times."""

import os
import shutil

from case import admin, end, own_cluster, put

STEPS = [600, 800, 1000, 1200]
data, cluster = own_cluster("--bucket")
for step in STEPS:
    os.makedirs(directory := f"{data}/bucket/run/checkpoint-{step}/model")
    put(f"{directory}/weights", b"%d" % step)
    os.utime(f"{directory}/weights", (step, step))
for name in "start.sh", "config":
    put(f"{data}/bucket/run/{name}", b"old")
admin("dataset", "add", "s3://local/run", "/run", "--upload", cluster=cluster)
os.chdir(f"{data}/mnt/run")
times, before = [os.stat(f"checkpoint-{step}").st_mtime for step in STEPS], os.stat("start.sh")
os.chmod("start.sh", 0o755)
os.utime("start.sh", (7, 7))
admin("dataset", "refresh", "/run", cluster=cluster)
after = os.stat("start.sh")
assert (after.st_ino, after.st_mode & 0o777, after.st_mtime) == (before.st_ino, 0o755, 7), after
listed = os.stat(".").st_mtime
put(f"{data}/bucket/run/start.sh", b"newer")
os.utime(f"{data}/bucket/run/start.sh", (1, 1))
admin("dataset", "refresh", "/run", cluster=cluster)
after = os.stat("start.sh")
assert (after.st_size, after.st_mode & 0o777) == (5, 0o755) and os.stat(".").st_mtime > listed, after
shutil.copy2("start.sh", "config")
shutil.move("checkpoint-800", "best")
shutil.rmtree("checkpoint-600")
end(times == STEPS, f"the directories have the times {times}")
