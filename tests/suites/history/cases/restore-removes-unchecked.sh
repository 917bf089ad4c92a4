# A restore removes neither a file that is written meanwhile, nor one that its user may not remove (protocol HI3).
up --storage 1
mkdir -m 777 shared shared/team; cd shared; mkdir -m 700 team/bob; echo thesis > team/bob/thesis; chown -R 1001 team/bob
penstock snapshot create team/bob of-root
as 1000 'mkdir ann && cd ann && mkdir $(seq 400) && penstock snapshot create . s && rmdir * || exit
    penstock snapshot restore . s & for n in $(seq 3000); do ls -d .snapshots/before* && break; sleep .01; done
    sleep .1; echo synced | dd of=new conv=fsync && touch ../written; mv ../team .; wait'
[ ! -e written ] || [ "$(find . ann/.snapshots -name new)" ] || wrong "a synced file is neither in the directory nor in a snapshot"
[ "$(find . ann/.snapshots -name thesis)" ] || wrong "a user has destroyed the 0700 directory of another one, with the snapshot of root"
