# A removed snapshot never looks empty or shorter, because `rsync --delete` would then empty its copy (protocol SN8).
up --storage 1
mkdir -p "$T/other" lab/{listed,entered,large}
penstock mount "$T/other"
touch lab/{listed,entered}/{1..20} $(printf 'lab/large/%060d ' {1..600})
head -c 6M /dev/urandom | tee lab/weights >"$T/weights"
penstock snapshot create lab hourly
rm lab/weights
cd "$T/other/lab/.snapshots/hourly"
python3 - <<'END'
import errno, os, subprocess, time
held = {name: os.open(name, os.O_PATH) for name in ["listed", "entered"]}
os.listdir("listed")
listing, weights = os.scandir("large"), open("weights", "rb")
next(listing)
subprocess.run(["penstock", "snapshot", "remove", os.environ["M"] + "/lab", "hourly"], check=True, cwd="/")


def right_or_stale(look, right):
    try:
        assert (seen := look()) == right, seen
    except OSError as error:
        assert error.errno == errno.ESTALE, error


for _ in range(30):
    right_or_stale(lambda: len(os.listdir()), 4)
    for directory in held.values():
        right_or_stale(lambda: len(os.listdir(os.open(".", os.O_RDONLY, dir_fd=directory))), 20)
        right_or_stale(lambda: os.stat("7", dir_fd=directory).st_size, 0)
    time.sleep(0.25)
right_or_stale(lambda: 1 + len(list(listing)), 600)
assert weights.read() == open(os.environ["T"] + "/weights", "rb").read()
END
