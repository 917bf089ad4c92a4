# Each command works on 300 files with the largest attributes, also if FoundationDB takes 10 ms for a read (protocol FD1).
up --storage 1
mkdir -p lab/data
touch lab/data/{1..300}
python3 -c 'import os, sys; [os.setxattr(it, "user.a", os.urandom(60000)) for it in sys.argv[1:]]' lab/data/*
[ "$STORE" != fdb ] || echo 'read_us 10000' >"$T/fdb/settings"
penstock fileset set lab --trash 1d
penstock snapshot create lab one
penstock fileset set /lab --max-files 1000
penstock snapshot create lab two
penstock admin file remove-tree lab/data
penstock trash restore lab/data | grep 'restored 301 names'
penstock admin file remove-tree /lab/data
penstock snapshot restore lab one
penstock clone lab copy
penstock snapshot remove lab two
penstock trash empty lab
[ "$STORE" != fdb ] || : >"$T/fdb/settings"
same lab/.snapshots/one copy
penstock admin check
