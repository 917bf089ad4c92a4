# `status` warns while background work fails, here a walk that would put a file into too many filesets (protocol FD5).
up --storage 1
mkdir -p outer/{1..16}
touch outer/file
for n in {1..16}; do
  penstock fileset set outer/$n
  ln outer/file outer/$n/
done
penstock fileset set outer
within 120 'penstock status | grep "adding files to fileset"' || wrong "$(penstock status)"
rm outer/file outer/*/file
within 60 'penstock status | grep -w healthy && ! penstock status | grep "adding files"'
