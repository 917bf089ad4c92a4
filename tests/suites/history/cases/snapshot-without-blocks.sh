# A file that is open while a snapshot is taken counts with its data there (protocol HI9).
up --storage 1
mkdir lab; head -c 2M /dev/urandom > "$T/bytes"
python3 - "$T/bytes" <<'END'
import os, subprocess, sys
with open('lab/f', 'wb', buffering=0) as f:
    f.truncate(2 << 20), f.write(open(sys.argv[1], 'rb').read()), os.fsync(f.fileno())
    subprocess.run(['penstock', 'snapshot', 'create', 'lab', 's'], check=True)
END
cmp "$T/bytes" lab/.snapshots/s/f
penstock clone lab/.snapshots/s/f clone
within 20 '[ $(stat -c %b clone) -ge 4096 ]' || wrong "2 MiB of data count as $(stat -c %b clone) blocks"
