# In a full cluster, a snapshot can still be removed after removals below it have freed nothing (protocol HI7).
# Only on the chains, because it fills the log of the namespace.
up --storage 1
setting storage capacity_bytes $((256 << 20)); mkdir -p lab/small; touch lab/small/{1..250}
python3 -c 'import os, sys; [os.setxattr(it, "user.a", os.urandom(40000)) for it in sys.argv[1:]]' lab/small/*   # instead of thousands of files
for n in $(seq 100); do dd if=/dev/zero of=lab/large$n bs=1M count=4 conv=fsync || break; done
penstock snapshot create lab s
rm lab/large* || true   # the book: "remove a large file first"
python3 -c 'import shutil; shutil.rmtree("lab/small")' || true
penstock snapshot remove lab s && within 60 'rm -f lab/large* && dd if=/dev/zero of=new bs=1M count=8 conv=fsync' || wrong "there is no way out of the full cluster"
