# A clone changes nothing about what can be done with its source, and all counts agree about it (protocol VO2, CL6).
up --storage 1
mkdir -p home/proj/{out,src}; head -c 1M /dev/urandom >home/proj/out/f; ln home/proj/{out,src}/f; cp -a home/proj "$T/proj"
penstock snapshot create home s; penstock clone --lazy home/proj try
python3 -c 'import os; os.rename("home/proj/out", "home/out")'
echo changed >home/out/f; echo new >home/out/new
penstock clone --lazy home/proj second; penstock snapshot restore home s; same home/proj "$T/proj"
diff -r try "$T/proj"
for options in "" --lazy; do
  mkdir "in$options"; penstock fileset set "in$options" --max-bytes 1GiB; penstock clone home/proj "in$options/c" $options
  bytes=$(du -sb "in$options" | cut -f1)
  penstock fileset show "in$options" --json | grep "\"bytes\": $bytes,"
  penstock admin file usage "$M/in$options" --json | grep "\"bytes\": $bytes\b"
done
penstock clone --lazy try third; penstock fileset set try --cache 1GiB --include-existing; diff -r third "$T/proj"
penstock admin check
