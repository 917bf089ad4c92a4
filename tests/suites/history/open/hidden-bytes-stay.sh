# A file whose data was shared once keeps its old bytes on the disks after a truncate. No quota counts them, and no command shows them.
# Right: bytes that no file and no snapshot shows are freed.
up --storage 1
setting meta cleanup_delay_s 2
head -c 32M /dev/urandom > a; cp a b; rm b; sleep 8; truncate -s 1 a   # cp of coreutils 9 calls copy_file_range
within 60 '[ $(used) -lt 8 ]' || wrong "one file of 1 byte takes $(used) MiB"
