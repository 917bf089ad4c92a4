# After a restore of the namespace, newer layers can be removed although they are sealed (protocol HI8).
# Only on the chains, because FoundationDB has its own backups.
up --storage 1
penstock admin backup create "$T/backup"; head -c 4M /dev/urandom > a; cp a b; sync b
go_back "$T/backup"
penstock admin file orphans --remove --unknown && penstock admin check || wrong "the orphans cannot be removed"
