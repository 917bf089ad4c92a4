# A clone that is interrupted leaves nothing in its quota.
# Only on the chains
up --storage 1
mkdir 0 quota
touch 0/{1..200}
for level in 1 2; do
  mkdir $level
  for n in {1..10}; do penstock clone $((level - 1)) $level/$n; done
done
penstock fileset set quota --max-files 30000
files() { df --output=iused quota | tail -n 1; }

penstock clone 2 quota/clone 2>"$T/said" &
until [ "$(files)" -gt 500 ]; do sleep .02; done
kill -TERM $!
! wait $! || wrong "the clone has ended before the signal"
grep interrupted "$T/said"
within 60 '[ "$(files)" -le 1 ]' || wrong "the quota still counts $(files) files"
penstock clone 2 quota/clone
