# On a mount with a grant, fallocate works beyond the end of a file that shares its data (protocol LY10).
up --storage 1
mkdir "$T/other"; penstock admin access create gpu "$T/gpu.toml"; penstock mount "$T/other" --cluster "$T/gpu.toml" --log-file "$T/other.log"
head -c 2M /dev/urandom > a; chmod 666 a; cp a b; exec 3>> a
fallocate --zero-range --offset 1M --length 2M "$T/other/a" || wrong "fallocate has failed"
exec 3>&-
