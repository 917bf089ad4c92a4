# Bytes that no file and no snapshot shows are freed (protocol HI9).
up --storage 1
setting meta cleanup_delay_s 2
head -c 32M /dev/urandom > a; cp a b; rm b; sleep 8; truncate -s 1 a   # cp of coreutils 9 calls copy_file_range
within 60 '[ $(used) -lt 8 ]' || wrong "one file of 1 byte takes $(used) MiB"
head -c 32M /dev/urandom > a; cp a b; cp a c; truncate -s 1 a b c; sleep 8
within 60 '[ $(used) -lt 8 ]' || wrong "three files of 1 byte take $(used) MiB"
