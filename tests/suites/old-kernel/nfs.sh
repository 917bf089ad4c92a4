# Snapshots can be read through the kernel's NFS server, and the handles of a removed one are stale (protocol HI5).
T=/disks M=/disks/mnt STORE=chains PATH=$(dirname "$PENSTOCK_BIN"):$PATH
export PENSTOCK_DATA=$T/data
. "$(dirname "$0")/../history/common.sh"
for package in "$@"; do dpkg --fsys-tarfile "$package" | tar -x -C / --keep-directory-symlink; done
mkdir -p /var/lib/nfs/v4recovery; touch /var/lib/nfs/{etab,rmtab} /etc/exports
# The first start only writes the configuration. An emulated processor needs longer leases.
penstock dev up --storage 1 --mount "$M" --timeout 1 &>/dev/null || true
setting mgmtd lease_ms 8000
mkdir -p lab/a/b "$T/nfs"; echo one >lab/a/b/f; ln lab/a/b/f lab/link; cp -a lab "$T/one"
penstock snapshot create lab one; echo other >lab/new; penstock snapshot create lab two; echo three >lab/link
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -o rw,fsid=0,no_root_squash,no_subtree_check "127.0.0.1:$M"
rpc.mountd --no-nfs-version 2 --no-nfs-version 3; rpc.nfsd --no-nfs-version 3 --grace-time 10 2
mount -t nfs4 -o noac 127.0.0.1:/ "$T/nfs"; cd "$T/nfs/lab"
diff -r "$T/one" .snapshots/one; fails_with new diff -r .snapshots/{one,two}; find .snapshots >/dev/null
cp .snapshots/one/link link; grep -q one a/b/f
# The server then has only the handle of the working directory.
cd .snapshots/one/a/b; echo 3 >/proc/sys/vm/drop_caches; grep -q one f; [ "$(ls)" = f ]
penstock snapshot remove "$M/lab" one; penstock snapshot create "$M/lab" one
within 60 '! ls >/dev/null 2>&1'; fails_with Stale ls
grep -q other "$T/nfs/lab/.snapshots/one/new"
echo "snapshots work through NFS"
